//! The commands `ringfort token`, `ringfort user` and `ringfort claim-code`. The claim code is a
//! secret that is needed to create a new cluster's first user.

use std::path::PathBuf;

use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::client::{Client, IF_ABSENT, escape, parse_flag_value};
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::{format_cell, print_tuple_table};
use crate::{output, prompt, secret};
use ringfort_admin::access::users::UserView;
use ringfort_api::admin::{
    ClaimCodeResponse, CreateTokenRequest, CreatedSignInLink, CreatedToken, PutUserRequest,
    PutUserResponse, SignInLinkRequest, Tokens, Users,
};
use ringfort_base::exit::Exit;

/// `ringfort token`.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create a token and print it; it is shown only once
    Create {
        /// A descriptive name for the token
        name: String,
        /// What the token may do: device:read, device:write, data:read, data, routes, operate,
        /// support, admin
        #[arg(long = "scope", required = true, value_delimiter = ',')]
        scopes: Vec<String>,
        /// Limit the data that the token may access; may be repeated. Examples: `readings` (a
        /// bucket), `readings/site-7/` (its keys that begin with `site-7/`), `document:NAME`,
        /// `sink:NAME` [default: all data]
        #[arg(long, value_name = "BUCKET[/PREFIX]")]
        only: Vec<String>,
        /// How long the token is valid, such as 90d [default: no expiry]
        #[arg(long)]
        ttl: Option<String>,
    },
    /// List all tokens, without their secrets
    #[command(visible_alias = "list")]
    Ls,
    /// Show one token, without its secret
    Show {
        /// The token's ID or name
        token: String,
    },
    /// Remove a token by ID or name
    #[command(visible_alias = "remove")]
    Rm {
        /// The token's ID or name
        token: String,
    },
}

/// `ringfort user`.
#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Create a user; the password is read from a file, standard input or a prompt
    #[command(visible_alias = "add")]
    Create {
        /// The user's name
        name: String,
        /// What the user may do: admin, data, data:read (read-only), operate, support, app,
        /// app:read; the last two grant access to the app's pages
        #[arg(long = "scope", default_value = "admin", value_delimiter = ',')]
        scopes: Vec<String>,
        /// The user's groups, which the cluster's app reads from `ctx.user.groups`
        #[arg(long = "group", value_delimiter = ',', requires = "scopes")]
        groups: Option<Vec<String>>,
        /// A file whose first line is the password
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Set no password; the user can sign in only with `ringfort user link`
        #[arg(long, conflicts_with = "password_file")]
        no_password: bool,
    },
    /// List all users
    #[command(visible_alias = "list")]
    Ls,
    /// Show one user
    Show {
        /// The user's name
        name: String,
    },
    /// Change a user's scopes, groups or password
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true).args(["scopes", "groups", "password_file"]))]
    Set {
        /// The user's name
        name: String,
        /// Replace the user's scopes: admin, data, data:read, operate, support, app, app:read
        #[arg(long = "scope", value_delimiter = ',')]
        scopes: Option<Vec<String>>,
        /// Replace the user's groups, which the cluster's app reads; "" removes all groups
        #[arg(long = "group", value_delimiter = ',')]
        groups: Option<Vec<String>>,
        /// A file whose first line is the new password; to type the password at a prompt, use `user
        /// passwd`
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Remove a user
    #[command(visible_alias = "remove")]
    Rm {
        /// The user's name
        name: String,
    },
    /// Give a user a new password
    Passwd {
        /// The user's name
        name: String,
        /// A file whose first line is the password
        #[arg(long)]
        password_file: Option<PathBuf>,
    },
    /// Print a single-use sign-in link for a user
    Link {
        /// The user's name
        name: String,
        /// How long the link is valid, such as 15m; at most 24h
        #[arg(long, default_value = "15m")]
        ttl: String,
    },
}

pub async fn run_token_command(
    client: &Client,
    command: &TokenCommand,
    as_json: bool,
) -> CommandResult {
    match command {
        TokenCommand::Create {
            name,
            scopes,
            only,
            ttl,
        } => {
            let scopes = parse_flag_value("--scope", scopes)?;
            let request = CreateTokenRequest {
                name: name.clone(),
                scopes,
                areas: only.clone(),
                ttl: ttl.clone(),
            };
            let response = client.post("/v1/tokens", &request).await?;

            output::print_response(&response, as_json, |created: CreatedToken| {
                output::line(created.secret);
                output::note("this token is shown once and kept nowhere; store it now");
            })?;
            output::warnings(&parse_response::<CreatedToken>(&response)?.warnings);
        }
        TokenCommand::Ls => {
            client
                .get_and_print("/v1/tokens", as_json, print_tokens)
                .await?
        }
        TokenCommand::Show { token } => {
            let Tokens { tokens } = client.get("/v1/tokens").await?;
            let matching_token = tokens
                .iter()
                .find(|candidate| candidate.name == *token || candidate.id.to_string() == *token);
            let matching_token =
                matching_token.ok_or_else(|| Failure::not_found("token", token))?;

            output::print_response(&json!(matching_token), as_json, |token| {
                print_tokens(Tokens {
                    tokens: vec![token],
                })
            })?;
        }
        TokenCommand::Rm { token } => {
            client
                .delete(&format!("/v1/tokens/{}", escape(token.as_bytes())))
                .await?;
            output::note(format_args!("token {token} is removed"));
        }
    }
    Ok(())
}

fn print_tokens(Tokens { tokens }: Tokens) {
    let column_titles = ["ID", "NAME", "SCOPES", "ONLY", "MADE", "EXPIRES"];
    print_tuple_table(tokens, &column_titles, |token| {
        (
            token.id,
            token.name,
            token.scopes,
            format_cell(&token.only.join(",")),
            token.made,
            token.expires,
        )
    });
}

pub async fn run_user_command(
    client: &Client,
    command: &UserCommand,
    as_json: bool,
) -> CommandResult {
    match command {
        UserCommand::Create {
            name,
            scopes,
            groups,
            password_file,
            no_password,
        } => {
            if find_user(client, name).await?.is_some() {
                let advice = "`ringfort user passwd` gives it another password";
                return Err(Failure::usage(format!(
                    "there is a user `{name}` already; {advice}; nothing was changed"
                )));
            }

            let password = if *no_password {
                None
            } else {
                Some(read_password(password_file.as_ref())?)
            };
            let request = PutUserRequest {
                password,
                scopes: parse_flag_value("--scope", scopes)?,
                groups: groups.as_deref().map(trimmed_names),
            };
            client.put_if(&user_path(name), IF_ABSENT, &request).await?;
            output::note(format_args!("user {name} is there"));
        }
        UserCommand::Passwd {
            name,
            password_file,
        } => {
            let request = PutUserRequest {
                password: Some(read_password(password_file.as_ref())?),
                scopes: None,
                groups: None,
            };
            client.put(&user_path(name), &request).await?;
            output::note(format_args!("user {name} has a new password"));
        }
        UserCommand::Ls => {
            client
                .get_and_print("/v1/users", as_json, print_users)
                .await?
        }
        UserCommand::Show { name } => {
            let user = find_user(client, name)
                .await?
                .ok_or_else(|| Failure::not_found("user", name))?;
            output::print_response(&json!(user), as_json, |user| {
                print_users(Users { users: vec![user] })
            })?;
        }
        UserCommand::Set {
            name,
            scopes,
            groups,
            password_file,
        } => {
            if find_user(client, name).await?.is_none() {
                return Err(Failure::not_found("user", name));
            }

            let password = password_file
                .as_ref()
                .map(|file| read_password(Some(file)))
                .transpose()?;
            let request = PutUserRequest {
                password,
                scopes: parse_flag_value("--scope", scopes)?,
                groups: groups.as_deref().map(trimmed_names),
            };
            let response = client.put_existing(&user_path(name), &request).await?;
            output::print_response(&response, as_json, |user: PutUserResponse| {
                output::note(format_args!("user {} is updated", user.name));
            })?;
        }
        UserCommand::Rm { name } => {
            client.delete(&user_path(name)).await?;
            output::note(format_args!("user {name} is removed"));
        }
        UserCommand::Link { name, ttl } => print_sign_in_link(client, name, ttl, as_json).await?,
    }
    Ok(())
}

fn trimmed_names(names: &[String]) -> Vec<String> {
    names
        .iter()
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .collect()
}

async fn find_user(client: &Client, name: &str) -> Result<Option<UserView>, Failure> {
    let Users { users } = client.get("/v1/users").await?;
    Ok(users.into_iter().find(|user| user.name == name))
}

fn print_users(Users { users }: Users) {
    print_tuple_table(
        users,
        &["NAME", "SCOPES", "MADE", "PASSWORD", "SESSIONS", "GROUPS"],
        |user| {
            let password_status = if user.single_sign_on {
                "single sign-on".to_owned()
            } else {
                user.password.to_string()
            };
            (
                user.name,
                user.scopes,
                user.made,
                password_status,
                user.sessions,
                user.groups,
            )
        },
    );
}

async fn print_sign_in_link(
    client: &Client,
    name: &str,
    ttl: &str,
    as_json: bool,
) -> CommandResult {
    let request = SignInLinkRequest {
        user: name.to_owned(),
        ttl: Some(ttl.to_owned()),
    };
    let response = client.post("/v1/sign-in-links", &request).await?;
    let CreatedSignInLink {
        url, expires_at, ..
    } = parse_response(&response)?;

    if as_json {
        output::json(&json!({ "url": url, "expires": expires_at }));
    } else {
        output::line(url);
        output::note(format_args!(
            "this link signs in as {name} once, until {expires_at}"
        ));
    }
    Ok(())
}

/// Runs `ringfort claim-code`.
///
/// # Errors
/// Fails if the request fails. Without `as_json`, also fails with [`Exit::NoInput`] if the cluster
/// already has a user.
pub async fn print_claim_code(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/claim-code").await?;
    if as_json {
        output::json(&response);
        return Ok(());
    }

    let ClaimCodeResponse {
        code: Some(code),
        url,
    } = parse_response(&response)?
    else {
        let message = "this cluster has a user already, so there is no code; `ringfort user link NAME` signs one in";
        return Err(Failure::new(Exit::NoInput, message));
    };

    let url_or_fallback = if url.is_empty() { "the console" } else { &url };
    output::line(code);
    output::note(format_args!(
        "open {url_or_fallback} in a browser and enter it there to make the first user"
    ));
    Ok(())
}

fn user_path(name: &str) -> String {
    format!("/v1/users/{}", escape(name.as_bytes()))
}

/// Reads a password from a file, standard input or a prompt. A password is never passed as an
/// argument, because every process on the machine can read command lines.
fn read_password(file: Option<&PathBuf>) -> Result<String, Failure> {
    let line = match file {
        Some(path) => secret::read_first_line(path)?.reveal().clone(),
        None => prompt::ask_new_password()?,
    };
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}
