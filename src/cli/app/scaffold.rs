//! `ringfort app new`: writes the files of a starter app from a template. The app runs without npm.

use std::path::Path;

use clap::ValueEnum;

use crate::output::{self, CommandResult, Failure};
use ringfort_base::user_file;
use ringfort_proto::kv::key::check_bucket_name;

#[derive(ValueEnum, Debug, Clone, Copy)]
pub enum Template {
    /// Stores the readings of sensors, and shows them on a live page
    Sensors,
    /// Collects status reports from the clusters of a vendor's customers
    Hub,
}

/// The path and the text of each file.
type TemplateFiles = &'static [(&'static str, &'static str)];

const SENSORS_FILES: TemplateFiles = &[
    ("app.toml", include_str!("new/app.toml")),
    ("app.js", include_str!("new/app.js")),
    ("app.test.js", include_str!("new/app.test.js")),
    ("pages/index.html", include_str!("new/pages/index.html")),
    ("pages/page.js", include_str!("new/pages/page.js")),
];

const HUB_FILES: TemplateFiles = &[
    (
        "app.toml",
        include_str!("../../../docs/examples/hub/app.toml"),
    ),
    ("app.js", include_str!("../../../docs/examples/hub/app.js")),
    (
        "app.test.js",
        include_str!("../../../docs/examples/hub/app.test.js"),
    ),
    (
        "types.d.ts",
        include_str!("../../../docs/examples/hub/types.d.ts"),
    ),
    (
        "demo.py",
        include_str!("../../../docs/examples/hub/demo.py"),
    ),
    (
        "pages/index.html",
        include_str!("../../../docs/examples/hub/pages/index.html"),
    ),
    (
        "pages/page.css",
        include_str!("../../../docs/examples/hub/pages/page.css"),
    ),
    (
        "pages/page.js",
        include_str!("../../../docs/examples/hub/pages/page.js"),
    ),
    (
        "pages/views.js",
        include_str!("../../../docs/examples/hub/pages/views.js"),
    ),
];

const COMMON_FILES: TemplateFiles = &[
    ("web.d.ts", include_str!("new/web.d.ts")),
    ("ringfort.d.ts", include_str!("new/ringfort.d.ts")),
    ("tsconfig.json", include_str!("new/tsconfig.json")),
    (
        "package.json",
        "{\n  \"private\": true,\n  \"type\": \"module\"\n}\n",
    ),
    (
        ".gitignore",
        "node_modules/\nringfort-dev/\nhub-demo/\n*.tar.gz\n*.key\n",
    ),
];

pub(super) fn write_starter_app(dir: &Path, template: Template) -> CommandResult {
    let (template_files, default_name) = match template {
        Template::Sensors => (SENSORS_FILES, "example"),
        Template::Hub => (HUB_FILES, "hub"),
    };
    let files = || template_files.iter().chain(COMMON_FILES);

    let to_failure = |error| Failure::io(dir.display(), &error);
    if let Some(existing_path) = files()
        .map(|(relative_path, _)| dir.join(relative_path))
        .find(|path| path.exists())
    {
        return Err(Failure::usage(format!(
            "{} exists; nothing was written",
            existing_path.display()
        )));
    }

    let absolute_dir = std::path::absolute(dir).map_err(to_failure)?;
    let dir_name = absolute_dir
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
        .replace(' ', "-");
    let app_name = if check_bucket_name(&dir_name).is_ok() {
        &dir_name
    } else {
        default_name
    };

    for (relative_path, text) in files() {
        let text = text.replace(
            &format!("name = \"{default_name}\""),
            &format!("name = \"{app_name}\""),
        );
        user_file::write_with_directories(&dir.join(relative_path), text.as_bytes())
            .map_err(to_failure)?;
    }

    output::note(format_args!(
        "wrote the app `{app_name}`; run it with `ringfort dev --app {}`",
        dir.display()
    ));
    Ok(())
}
