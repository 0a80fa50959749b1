//! The kind of every POST form of the console. A new form needs a row here.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Opens from a button with the present values. Saving it unchanged changes nothing.
    Edit,
    /// Opens from a button.
    Create,
    /// Destroys or interrupts something, so it opens from a button and asks first.
    GuardedAction,
    /// May take a single click.
    Action,
}

/// The kind, the route, and the labels of the buttons. A final `*` stands for any text.
pub const FORMS: &[(Kind, &str, &[&str])] = &[
    (Kind::Edit, "/application/secret", &["Save"]),
    (Kind::Edit, "/application/server", &["Save"]),
    (Kind::Edit, "/data/{bucket}/about", &["*"]),
    (Kind::Edit, "/data/{bucket}/fields", &["Save"]),
    (Kind::Edit, "/data/{bucket}/key", &["Save"]),
    (Kind::Edit, "/documents/{name}", &["Save version"]),
    (Kind::Edit, "/fleets/{name}", &["*"]),
    (Kind::Edit, "/routes", &["Save rule"]),
    (Kind::Edit, "/routes", &["Save version"]),
    (Kind::Edit, "/settings/shared/{group}", &["Save"]),
    (Kind::Edit, "/settings/users/{name}/scopes", &["*"]),
    (Kind::Edit, "/sinks/{name}", &["*"]),
    (Kind::Edit, "/sources/{name}", &["*"]),
    (Kind::Edit, "/tasks/{name}", &["*"]),
    (Kind::Create, "/data/{bucket}/import", &["*"]),
    (
        Kind::Create,
        "/data/{bucket}/indexes",
        &["Create the index"],
    ),
    (Kind::Create, "/data/{bucket}/fields", &["Apply"]),
    (Kind::Create, "/data/{bucket}/new", &["*"]),
    (Kind::Create, "/data/{bucket}/put-job", &["*"]),
    (Kind::Create, "/data/{bucket}/upload", &["*"]),
    (Kind::Create, "/data/new/import", &["*"]),
    (Kind::Create, "/documents", &["*"]),
    (
        Kind::Create,
        "/documents/{name}",
        &["Restore as a new version"],
    ),
    (Kind::Create, "/fleets", &["*"]),
    (Kind::Create, "/members/{id}/invite", &["*"]),
    (Kind::Create, "/members/invite", &["Make the commands"]),
    (Kind::Create, "/routes", &["Add rule"]),
    (Kind::Create, "/routes", &["Restore as a new version"]),
    (Kind::Create, "/settings/backups/restore", &["*"]),
    (Kind::Create, "/settings/certificates", &["*"]),
    (Kind::Create, "/settings/tokens", &["Make token"]),
    (Kind::Create, "/settings/updates", &["*"]),
    (Kind::Create, "/settings/users", &["*"]),
    (Kind::Create, "/sinks", &["*"]),
    (Kind::Create, "/site/invite", &["*"]),
    (Kind::Create, "/site/link", &["*"]),
    (Kind::Create, "/sources", &["*"]),
    (Kind::Create, "/standby/invite", &["*"]),
    (Kind::Create, "/standby/link", &["*"]),
    (Kind::Create, "/tasks", &["*"]),
    (Kind::GuardedAction, "/data/{bucket}/delete", &["*"]),
    (Kind::GuardedAction, "/data/{bucket}/delete-file", &["*"]),
    (Kind::GuardedAction, "/data/{bucket}/discard", &["*"]),
    (Kind::GuardedAction, "/data/{bucket}/free", &["*"]),
    (Kind::GuardedAction, "/data/{bucket}/indexes/remove", &["*"]),
    (
        Kind::GuardedAction,
        "/data/{bucket}/jobs",
        &["Drop all for good", "Remove it for good", "Retry all"],
    ),
    (Kind::GuardedAction, "/data/{bucket}/keep", &["*"]),
    (
        Kind::GuardedAction,
        "/data/{bucket}/key",
        &["Save, replacing all of them"],
    ),
    (Kind::GuardedAction, "/data/{bucket}/remove", &["*"]),
    (
        Kind::GuardedAction,
        "/documents/{name}",
        &["Cancel version *", "Remove now"],
    ),
    (Kind::GuardedAction, "/fleets/{name}/remove", &["*"]),
    (Kind::GuardedAction, "/members/{id}/drain", &["*"]),
    (Kind::GuardedAction, "/members/{id}/leave", &["*"]),
    (Kind::GuardedAction, "/members/{id}/remove", &["*"]),
    (Kind::GuardedAction, "/members/{id}/replace", &["*"]),
    (Kind::GuardedAction, "/members/{id}/restart", &["*"]),
    (Kind::GuardedAction, "/ring/pause", &["*"]),
    (
        Kind::GuardedAction,
        "/routes",
        &["Cancel version *", "Remove *"],
    ),
    (Kind::GuardedAction, "/settings/certificates/remove", &["*"]),
    (Kind::GuardedAction, "/settings/invites/{id}/remove", &["*"]),
    (Kind::GuardedAction, "/settings/tokens/{id}/remove", &["*"]),
    (
        Kind::GuardedAction,
        "/settings/updates/order",
        &["Finish now", "Go back now"],
    ),
    (
        Kind::GuardedAction,
        "/settings/users/{name}/password",
        &["*"],
    ),
    (Kind::GuardedAction, "/settings/users/{name}/remove", &["*"]),
    (
        Kind::GuardedAction,
        "/sinks/{name}/{action}",
        &["Drop *", "Remove *", "Resend *", "Start the copy"],
    ),
    (Kind::Action, "/settings/backups/to-time", &["*"]),
    (Kind::GuardedAction, "/settings/backups/promote", &["*"]),
    (Kind::GuardedAction, "/site/copy", &["*"]),
    (Kind::GuardedAction, "/site/remove", &["*"]),
    (
        Kind::GuardedAction,
        "/sources/{name}/{action}",
        &["Approve *", "Remove *"],
    ),
    (Kind::GuardedAction, "/standby/continue", &["*"]),
    (Kind::GuardedAction, "/standby/drop-unsent", &["*"]),
    (Kind::GuardedAction, "/standby/promote", &["*"]),
    (Kind::GuardedAction, "/standby/rejoin", &["*"]),
    (Kind::GuardedAction, "/standby/remove", &["*"]),
    (Kind::GuardedAction, "/standby/switch", &["*"]),
    (Kind::GuardedAction, "/tasks/{name}/{action}", &["Remove *"]),
    (
        Kind::GuardedAction,
        "/application",
        &["Roll back *", "Remove *"],
    ),
    (Kind::GuardedAction, "/application/secret", &["Remove *"]),
    (Kind::GuardedAction, "/application/server", &["Remove *"]),
    (Kind::Action, "/application", &["*"]),
    (Kind::Action, "/application/objects", &["*"]),
    (Kind::Action, "/application/plan", &["*"]),
    (Kind::Action, "/application/server", &["Test"]),
    (Kind::Action, "/claim", &["*"]),
    (Kind::Action, "/data/{bucket}/delete-keys", &["*"]),
    (
        Kind::Action,
        "/data/{bucket}/fields",
        &["Add", "Put in", "Remove *", "Set", "Take out"],
    ),
    (
        Kind::Action,
        "/data/{bucket}/jobs",
        &["Retry", "Retry now", "Run now"],
    ),
    (Kind::Action, "/data/{bucket}/restore", &["*"]),
    (Kind::Action, "/data/new", &["*"]),
    (Kind::Action, "/fleets/{name}/device", &["*"]),
    (Kind::Action, "/members/{id}/undrain", &["*"]),
    (Kind::Action, "/members/invite", &["Add two machines"]),
    (Kind::Action, "/ring/clear", &["*"]),
    (Kind::Action, "/ring/commit", &["*"]),
    (Kind::Action, "/ring/resume", &["*"]),
    (Kind::Action, "/ring/stage", &["*"]),
    (Kind::Action, "/settings/certificates/authority", &["*"]),
    (Kind::Action, "/settings/configuration/reload", &["*"]),
    (Kind::Action, "/settings/password", &["*"]),
    (
        Kind::Action,
        "/settings/shared/{group}",
        &["Save and test", "Test*"],
    ),
    (
        Kind::Action,
        "/settings/tokens",
        &["Make a token for devices"],
    ),
    (
        Kind::Action,
        "/settings/updates/order",
        &["Ask the vendor *"],
    ),
    (Kind::Action, "/settings/users/{name}/link", &["*"]),
    (Kind::Action, "/sign-in", &["*"]),
    (Kind::Action, "/sign-in/link/{code}", &["*"]),
    (Kind::Action, "/sign-out", &["*"]),
    (
        Kind::Action,
        "/sinks/{name}/{action}",
        &["Park *", "Pause *", "Resume *", "Retry *"],
    ),
    (Kind::Action, "/site/compare", &["*"]),
    (
        Kind::Action,
        "/sources/{name}/{action}",
        &["Pause *", "Resume *", "Run now *"],
    ),
    (Kind::Action, "/support", &["*"]),
    (Kind::Action, "/support/check-ins", &["*"]),
    (Kind::Action, "/support/check-ins/offer", &["*"]),
    (Kind::Action, "/support/decide", &["*"]),
    (Kind::Action, "/support/send", &["*"]),
    (
        Kind::Action,
        "/tasks/{name}/{action}",
        &["Pause *", "Resume *", "Run now *"],
    ),
    (Kind::Action, "/theme", &["*"]),
];

/// Parts of the addresses of pages that exist for one form, which is therefore open.
pub const FORM_PAGES: &[&str] = &[
    "/new",
    "&edit=",
    "/fields?",
    "?rule=",
    "/settings/mail",
    "/settings/sign-on",
    "/settings/tokens/",
];

/// The index in [`FORMS`] of a button.
pub fn classify(route: &str, label: &str) -> Option<usize> {
    let fits = |pattern: &&str| {
        pattern
            .strip_suffix('*')
            .map_or(*pattern == label, |start| label.starts_with(start))
    };
    FORMS
        .iter()
        .position(|(_, known, labels)| *known == route && labels.iter().any(fits))
}
