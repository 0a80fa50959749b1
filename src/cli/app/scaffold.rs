//! `ringfort app new` writes an app that runs without npm.

use std::path::Path;

use crate::output::{self, Done, Failure};
use ringfort_base::exit::Exit;
use ringfort_base::user_file;
use ringfort_proto::kv::key::check_bucket_name;

const FILES: [(&str, &str); 10] = [
    ("app.toml", include_str!("new/app.toml")),
    ("app.js", include_str!("new/app.js")),
    ("app.test.js", include_str!("new/app.test.js")),
    ("pages/index.html", include_str!("new/pages/index.html")),
    ("pages/page.js", include_str!("new/pages/page.js")),
    ("web.d.ts", include_str!("new/web.d.ts")),
    ("ringfort.d.ts", include_str!("new/ringfort.d.ts")),
    ("tsconfig.json", include_str!("new/tsconfig.json")),
    ("package.json", "{\n  \"private\": true,\n  \"type\": \"module\"\n}\n"),
    (".gitignore", "node_modules/\nringfort-dev/\n*.tar.gz\n*.key\n"),
];

pub(super) fn write(dir: &Path) -> Done {
    let failed = |error| Failure::io(dir.display(), &error);
    if let Some(taken) = FILES.iter().map(|(file, _)| dir.join(file)).find(|path| path.exists()) {
        return Err(Failure::new(Exit::Usage, format!("{} exists; nothing was written", taken.display())));
    }

    let absolute_dir = std::path::absolute(dir).map_err(failed)?;
    let name = absolute_dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase().replace(' ', "-");
    let name = if check_bucket_name(&name).is_ok() { &name } else { "example" };
    for (file, text) in FILES {
        let text = text.replace("name = \"example\"", &format!("name = \"{name}\""));
        user_file::write_with_directories(&dir.join(file), text.as_bytes()).map_err(failed)?;
    }
    output::note(format_args!("wrote the app `{name}`; run it with `ringfort dev --app {}`", dir.display()));
    Ok(())
}
