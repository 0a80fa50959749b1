//! The libraries behind the prelude's URLs, text codecs and cryptography.

use encoding_rs::Encoding;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac};
use rquickjs::function::Func;
use rquickjs::{Ctx, Object, Result};
use url::{Url, quirks};

use super::{Bytes, Text};

/// The most that `crypto.getRandomValues` gives.
const RANDOM_BYTES_MAX: usize = 65_536;

pub(super) fn all<'js>(ctx: &Ctx<'js>) -> Result<Object<'js>> {
    let native = Object::new(ctx.clone())?;
    native.set("encode", Func::from(|text: Bytes| text))?;
    native.set("decode", Func::from(decode))?;
    native.set("encodingName", Func::from(|label: Text| encoding(&label).map(|it| it.name().to_ascii_lowercase())))?;
    native.set("parseUrl", Func::from(parse_url))?;
    native.set("changeUrl", Func::from(change_url))?;
    native.set("random", Func::from(random))?;
    let digest = |hash: Text, data: Bytes| {
        Some(Bytes(digest::digest(algorithm(&hash)?.digest_algorithm(), &data.0).as_ref().to_vec()))
    };
    native.set("digest", Func::from(digest))?;
    let sign = |hash: Text, secret: Bytes, data: Bytes| {
        Some(Bytes(hmac::sign(&key(&hash, &secret)?, &data.0).as_ref().to_vec()))
    };
    native.set("sign", Func::from(sign))?;
    let verify = |hash: Text, secret: Bytes, data: Bytes, tag: Bytes| {
        key(&hash, &secret).is_some_and(|key| hmac::verify(&key, &data.0, &tag.0).is_ok())
    };
    native.set("verify", Func::from(verify))?;
    Ok(native)
}

fn encoding(label: &Text) -> Option<&'static Encoding> {
    Encoding::for_label_no_replacement(label.0.as_bytes())
}

fn decode(label: Text, bytes: Bytes, is_fatal: bool) -> Option<String> {
    let (text, has_errors) = encoding(&label)?.decode_without_bom_handling(&bytes.0);
    (!(is_fatal && has_errors)).then(|| text.into_owned())
}

fn parse_url(input: Text, base: Option<Text>) -> Option<String> {
    let base = base.map(|base| Url::parse(&base.0)).transpose().ok()?;
    Some(parts(&Url::options().base_url(base.as_ref()).parse(&input.0).ok()?))
}

fn change_url(href: Text, part: Text, Text(value): Text) -> Option<String> {
    let mut url = Url::parse(&href.0).ok()?;
    match part.0.as_str() {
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
    Some(parts(&url))
}

/// No part of a URL can contain a line feed.
fn parts(url: &Url) -> String {
    use quirks::{hash, host, hostname, href, origin, password, pathname, port, protocol, search, username};
    let parts = [href, protocol, username, password, host, hostname, port, pathname, search, hash];
    parts.map(|part| part(url)).join("\n") + "\n" + &origin(url)
}

fn random(length: usize) -> Option<Bytes> {
    let mut bytes = (length <= RANDOM_BYTES_MAX).then(|| vec![0; length])?;
    SystemRandom::new().fill(&mut bytes).ok().map(|()| Bytes(bytes))
}

fn algorithm(hash: &Text) -> Option<hmac::Algorithm> {
    match hash.0.as_str() {
        "SHA-1" => Some(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
        "SHA-256" => Some(hmac::HMAC_SHA256),
        "SHA-384" => Some(hmac::HMAC_SHA384),
        "SHA-512" => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}

fn key(hash: &Text, secret: &Bytes) -> Option<hmac::Key> {
    Some(hmac::Key::new(algorithm(hash)?, &secret.0))
}
