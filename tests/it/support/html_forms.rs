//! Reads the forms of a console page, and works out what a browser would send for each button.

use crate::support::data_pages::{attribute, unescape};

/// One submit button of a POST form.
#[derive(Debug, Clone, Default)]
pub struct Submission {
    pub action: String,
    pub label: String,
    pub fields: Vec<(String, String)>,
    /// A closed `details` hides the button.
    pub is_folded: bool,
    pub is_upload: bool,
    pub inputs: Vec<Input>,
}

/// A control that the user can change, with its name.
#[derive(Debug, Clone)]
pub enum Input {
    Text(String),
    Secret(String),
    /// A list or a radio button, with its last value.
    Choice(String, String),
    CheckBox(String, String),
}

impl Submission {
    pub fn pairs(&self) -> Vec<(&str, &str)> {
        self.fields
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect()
    }

    /// Types into a field.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.fields
            .iter_mut()
            .find(|(field, _)| field == name)
            .unwrap()
            .1 = value.to_owned();
        self
    }

    /// Changes every control. Texts become invalid for most fields, and secrets become `secret`.
    pub fn with_all_changed(mut self, secret: &str) -> Self {
        for (position, (name, value)) in self.fields.iter_mut().enumerate() {
            for input in &self.inputs {
                match input {
                    Input::Text(its) if its == name => *value = format!("? <\"ä&{position}"),
                    Input::Secret(its) if its == name => secret.clone_into(value),
                    Input::Choice(its, last) if its == name => value.clone_from(last),
                    Input::Text(_) | Input::Secret(_) | Input::Choice(..) | Input::CheckBox(..) => {
                    }
                }
            }
        }

        for input in &self.inputs {
            if let Input::CheckBox(name, value) = input {
                let pair = (name.clone(), value.clone());
                match self.fields.iter().position(|field| *field == pair) {
                    Some(position) => drop(self.fields.remove(position)),
                    None => self.fields.push(pair),
                }
            }
        }
        self
    }

    /// What the controls other than secrets hold, sorted.
    pub fn visible_values(&self) -> Vec<(String, String)> {
        let is_visible = |name: &String| {
            let mut inputs = self.inputs.iter();
            inputs.any(
                |it| matches!(it, Input::Text(its) | Input::Choice(its, _) | Input::CheckBox(its, _) if its == name),
            )
        };
        let mut values: Vec<_> = self
            .fields
            .iter()
            .filter(|(name, _)| is_visible(name))
            .cloned()
            .collect();
        values.sort();
        values
    }
}

/// A start or end tag, and the text up to the next one.
struct Tag<'h> {
    name: &'h str,
    source: &'h str,
    text: &'h str,
}

impl Tag<'_> {
    fn get(&self, name: &str) -> Option<String> {
        attribute(self.source, name).map(|value| value.replace("&amp;", "&"))
    }

    fn has(&self, flag: &str) -> bool {
        self.source
            .split('"')
            .step_by(2)
            .flat_map(str::split_whitespace)
            .any(|word| word == flag)
    }
}

/// Templates escape angle brackets in all text and attributes, so splitting at them is enough.
fn tags(html: &str) -> Vec<Tag<'_>> {
    let pieces = html.split('<').filter_map(|piece| piece.split_once('>'));
    pieces
        .map(|(source, text)| Tag {
            name: source.split_whitespace().next().unwrap(),
            source,
            text,
        })
        .collect()
}

/// The element that begins at `start`, without its end tag.
fn element<'t, 'h>(tags: &'t [Tag<'h>], start: usize) -> &'t [Tag<'h>] {
    let end = format!("/{}", tags[start].name);
    tags[start..].split(|tag| tag.name == end).next().unwrap()
}

/// The targets of all links, without fragments.
pub fn links(html: &str) -> Vec<String> {
    let targets = tags(html)
        .into_iter()
        .filter(|tag| tag.name == "a")
        .filter_map(|tag| tag.get("href"));
    targets
        .map(|target| target.split('#').next().unwrap().to_owned())
        .collect()
}

/// All ways to submit a POST form of the page at `url`.
pub fn submissions(url: &str, html: &str) -> Vec<Submission> {
    let tags = tags(html);
    let mut found = Vec::new();
    let mut open_details = Vec::new();
    let mut enclosing_form = None;

    for (at, tag) in tags.iter().enumerate() {
        match tag.name {
            "details" => open_details.push(tag.has("open")),
            "/details" => drop(open_details.pop()),
            "form" => enclosing_form = Some(at),
            "/form" => enclosing_form = None,
            _ => {}
        }
        if tag.name != "button" || tag.get("type").as_deref() == Some("button") {
            continue;
        }

        let named_form = tag.get("form").and_then(|id| {
            tags.iter()
                .position(|it| it.get("id").as_ref() == Some(&id))
        });
        let Some(form) = named_form
            .or(enclosing_form)
            .map(|start| element(&tags, start))
        else {
            continue;
        };
        if tag.get("formmethod").or(form[0].get("method")).as_deref() != Some("post") {
            continue;
        }

        let fields = (0..form.len()).filter_map(|at| field(form, at));
        found.push(Submission {
            action: tag
                .get("formaction")
                .or(form[0].get("action"))
                .unwrap_or_else(|| url.to_owned()),
            label: element(&tags, at)
                .iter()
                .map(|it| it.text)
                .collect::<String>()
                .trim()
                .to_owned(),
            fields: fields
                .chain(tag.get("name").zip(tag.get("value")))
                .collect(),
            is_folded: open_details.contains(&false),
            is_upload: form[0].get("enctype").is_some(),
            inputs: (0..form.len()).filter_map(|at| input(form, at)).collect(),
        });
    }
    found
}

fn input(form: &[Tag<'_>], at: usize) -> Option<Input> {
    let tag = &form[at];
    let name = tag
        .get("name")
        .filter(|_| !tag.has("disabled") && !tag.has("hidden"))?;

    Some(match (tag.name, tag.get("type").as_deref()) {
        ("input", Some("hidden" | "file")) => return None,
        ("input", Some("password")) => Input::Secret(name),
        ("input" | "textarea", _) if tag.has("data-secret") => Input::Secret(name),
        ("input", Some("checkbox")) => Input::CheckBox(name, tag.get("value")?),
        ("input", Some("radio")) => Input::Choice(name, tag.get("value")?),
        ("input" | "textarea", _) => Input::Text(name),
        ("select", _) => Input::Choice(
            name,
            option_value(element(form, at).iter().rfind(|it| it.name == "option")?),
        ),
        _ => return None,
    })
}

fn option_value(option: &Tag<'_>) -> String {
    option.get("value").map_or_else(
        || unescape(option.text.trim()),
        |value| value.replace("&#9;", "\t"),
    )
}

fn field(form: &[Tag<'_>], at: usize) -> Option<(String, String)> {
    let tag = &form[at];
    let name = tag.get("name").filter(|_| !tag.has("disabled"))?;

    let value = match (tag.name, tag.get("type").as_deref()) {
        ("input", Some("checkbox" | "radio")) => tag.get("value").filter(|_| tag.has("checked"))?,
        ("input", Some("file")) => return None,
        ("input", Some("hidden")) => tag.get("value").unwrap_or_default(),
        ("input", _) => tag
            .get("value")
            .unwrap_or_default()
            .replace(['\r', '\n'], ""),
        ("textarea", _) => unescape(tag.text.strip_prefix('\n').unwrap_or(tag.text)),
        ("select", _) => {
            let mut options = element(form, at).iter().filter(|it| it.name == "option");
            option_value(
                options
                    .clone()
                    .find(|it| it.has("selected"))
                    .or(options.next())?,
            )
        }
        _ => return None,
    };
    Some((
        name,
        value.replace("\r\n", "\n").replace(['\r', '\n'], "\r\n"),
    ))
}
