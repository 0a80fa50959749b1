//! The native functions behind the JavaScript runtime's URL parsing and text codecs.

use encoding_rs::Encoding;
use rquickjs::function::Func;
use rquickjs::{Ctx, Object, Result};
use url::{Url, quirks};

use super::{Bytes, Text};

pub(super) fn create_bindings<'js>(ctx: &Ctx<'js>) -> Result<Object<'js>> {
    let bindings = Object::new(ctx.clone())?;
    bindings.set("encode", Func::from(|text: Bytes| text))?;
    bindings.set("decode", Func::from(decode))?;
    bindings.set(
        "encodingName",
        Func::from(|encoding_label: Text| {
            find_encoding(&encoding_label).map(|charset| charset.name().to_ascii_lowercase())
        }),
    )?;
    bindings.set("parseUrl", Func::from(parse_url))?;
    bindings.set("changeUrl", Func::from(set_url_component))?;
    Ok(bindings)
}

fn find_encoding(encoding_label: &Text) -> Option<&'static Encoding> {
    Encoding::for_label_no_replacement(encoding_label.0.as_bytes())
}

fn decode(encoding_label: Text, bytes: Bytes, rejects_malformed: bool) -> Option<String> {
    let (text, has_errors) = find_encoding(&encoding_label)?.decode_without_bom_handling(&bytes.0);
    if rejects_malformed && has_errors {
        None
    } else {
        Some(text.into_owned())
    }
}

fn parse_url(input: Text, base_url: Option<Text>) -> Option<String> {
    let base_url = base_url
        .map(|base_url| Url::parse(&base_url.0))
        .transpose()
        .ok()?;
    let url = Url::options()
        .base_url(base_url.as_ref())
        .parse(&input.0)
        .ok()?;
    Some(join_components(url))
}

fn set_url_component(href: Text, component: Text, Text(value): Text) -> Option<String> {
    let mut url = Url::parse(&href.0).ok()?;
    match component.0.as_str() {
        "protocol" => quirks::set_protocol(&mut url, &value).ok()?,
        "username" => quirks::set_username(&mut url, &value).ok()?,
        "password" => quirks::set_password(&mut url, &value).ok()?,
        "host" => quirks::set_host(&mut url, &value).ok()?,
        "hostname" => quirks::set_hostname(&mut url, &value).ok()?,
        "port" => quirks::set_port(&mut url, &value).ok()?,
        "pathname" => quirks::set_pathname(&mut url, &value),
        "search" => quirks::set_search(&mut url, &value),
        "hash" => quirks::set_hash(&mut url, &value),
        _ => return None,
    }
    Some(join_components(url))
}

/// Joins the URL's components with line feeds, which no component can contain.
fn join_components(mut url: Url) -> String {
    use quirks::{
        hash, host, hostname, href, origin, password, pathname, port, protocol, search, username,
    };

    // The `url` crate follows an older edition of the URL standard, which did not encode `^` in
    // paths.
    if url.path().contains('^') && !url.cannot_be_a_base() {
        url.set_path(&url.path().replace('^', "%5E"));
    }

    let getters = [
        href, protocol, username, password, host, hostname, port, pathname, search, hash,
    ];
    getters.map(|getter| getter(&url)).join("\n") + "\n" + &origin(&url)
}
