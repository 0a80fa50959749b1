//! `ringfort fleet`. `keygen` and `token` need no cluster, so a factory can run them.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::Method;
use ringfort_base::file::Privacy;
use ringfort_base::time::WallTime;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::definition::{given_or, replaced_warning};
use crate::output::{Done, Failure};
use crate::table::{cell, print_pairs, print_table};
use crate::{output, prompt, secret};
use ringfort_api::fleets::{BlockedDevices, DeviceDetails, DeviceIds, Fleets};
use ringfort_apps::devices::DeviceRow;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::{size, units, user_file};
use ringfort_features::fleets::jwt::Factory;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::{Document, FleetView};
use ringfort_proto::access::fleet::{InvalidSiteName, check_id, check_site_name};

/// This many ids fit into one request, even at their longest and with every byte escaped.
const IDS_PER_REQUEST: usize = 240;

#[derive(Subcommand, Debug)]
pub enum FleetCommand {
    /// Make a pair of keys: the private one for the factory, the public one for the cluster
    Keygen {
        /// The new file for the private key
        #[arg(long, value_name = "FILE", default_value = "private.pem")]
        private: PathBuf,
        /// The new file for the public key
        #[arg(long, value_name = "FILE", default_value = "public.pem")]
        public: PathBuf,
    },
    /// Create a fleet, or replace its definition; blocked ids stay blocked
    Create {
        /// The fleet; its tokens have this name as `iss`
        name: String,
        /// A public key, Ed25519 or P-256; may be repeated
        #[arg(long, value_name = "FILE", required = true)]
        key: Vec<PathBuf>,
        /// What a device may read, such as 'config/{id}/' or document:hours; may be repeated
        #[arg(long, value_name = "PATTERN")]
        read: Vec<String>,
        /// What a device may write, such as 'readings/{id}/'; may be repeated
        #[arg(long, value_name = "PATTERN")]
        write: Vec<String>,
        /// Requests a second of one device [default: 100]
        #[arg(long, value_name = "COUNT")]
        rate: Option<u32>,
        /// What one device may write in an hour, such as 1GiB or none [default: as it is; 64MiB for
        /// a new fleet]
        #[arg(long, value_name = "SIZE", value_parser = size::parse_limit)]
        volume: Option<u64>,
    },
    /// Print the token of a device; for several, a line with the id, a tab and the token
    Token {
        #[command(flatten)]
        devices: DeviceArguments,
        /// The fleet's private key
        #[arg(long, value_name = "FILE", default_value = "private.pem")]
        key: PathBuf,
        /// How long the tokens are valid, such as 365d [default: for ever]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
        ttl: Option<u64>,
        /// A text that the app reads in `ctx.device.claims`; may be repeated
        #[arg(long = "claim", value_name = "NAME=TEXT", value_parser = parse_claim)]
        claims: Vec<(String, String)>,
        /// Make the token valid only at the site whose setting `site_name` is NAME
        #[arg(long, value_name = "NAME", value_parser = parse_site)]
        site: Option<String>,
    },
    /// List all fleets
    #[command(visible_alias = "list")]
    Ls,
    /// Show one fleet
    Show {
        /// The fleet
        name: String,
    },
    /// Change the given options of a fleet, and keep the others
    Set(SetArguments),
    /// Show a device's state, last contact, alarms, keys and presence
    Device {
        /// The fleet
        name: String,
        /// The device
        id: String,
    },
    /// Shut devices out on all machines
    Block(DeviceArguments),
    /// Let devices in again
    Unblock(DeviceArguments),
    /// Print the ids that are blocked
    Blocked {
        /// The fleet
        name: String,
    },
    /// Remove a fleet and its list of blocked ids; its data stays
    #[command(visible_alias = "remove")]
    Rm {
        /// The fleet
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct SetArguments {
    /// The fleet
    name: String,
    /// Replace the list of public keys; repeat it for each. Tokens of any other key stop working
    #[arg(long, value_name = "FILE")]
    key: Vec<PathBuf>,
    /// Replace the list of what a device may read; repeat it for each pattern
    #[arg(long, value_name = "PATTERN")]
    read: Vec<String>,
    /// Remove all read patterns
    #[arg(long, conflicts_with = "read")]
    no_read: bool,
    /// Replace the list of what a device may write; repeat it for each pattern
    #[arg(long, value_name = "PATTERN")]
    write: Vec<String>,
    /// Remove all write patterns
    #[arg(long, conflicts_with = "write")]
    no_write: bool,
    /// Requests a second of one device
    #[arg(long, value_name = "COUNT")]
    rate: Option<u32>,
    /// What one device may write in an hour, such as 1GiB or none
    #[arg(long, value_name = "SIZE", value_parser = size::parse_limit)]
    volume: Option<u64>,
}

#[derive(Args, Debug)]
pub struct DeviceArguments {
    /// The fleet
    name: String,
    /// The devices
    #[arg(required_unless_present = "ids")]
    id: Vec<String>,
    /// A file with one id on each line; `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "id")]
    ids: Option<PathBuf>,
}

fn bad_data(what: impl std::fmt::Display, reason: impl std::fmt::Display) -> Failure {
    Failure::bad_data(format!("{what}: {reason}; nothing was changed"))
}

impl DeviceArguments {
    /// Returns all ids. They are all validated before the first one is used.
    fn read(&self) -> Result<Vec<String>, Failure> {
        let Some(file) = &self.ids else {
            return self
                .id
                .iter()
                .map(|id| {
                    check_id(id)
                        .map(|()| id.clone())
                        .map_err(|error| bad_data(id.escape_debug(), error))
                })
                .collect();
        };

        let bytes = user_file::read(file).map_err(|error| Failure::io(file.display(), &error))?;
        let text =
            ringfort_base::text::decode(&bytes).map_err(|error| bad_data(file.display(), error))?;
        let text = text.replace("\r\n", "\n");
        let lines = (1..)
            .zip(text.split(['\n', '\r']).map(str::trim))
            .filter(|(_, id)| !id.is_empty());

        let check_line = |(number, id): (u64, &str)| {
            let place = || format!("{}, line {number}", file.display());
            // The rows of a table would match no device, so a stolen device would stay unblocked.
            if id.contains([',', ';', '"', '\t']) {
                let reason = "this looks like a table; save only the ids, one on each line";
                return Err(bad_data(place(), reason));
            }
            check_id(id).map_err(|error| bad_data(place(), error))?;
            Ok(id.to_owned())
        };
        lines.map(check_line).collect()
    }
}

fn path(name: &str) -> String {
    format!("/v1/fleets/{}", escape(name.as_bytes()))
}

pub async fn run(
    command: &FleetCommand,
    client: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> Done {
    let fleet = match command {
        FleetCommand::Keygen { private, public } => return keygen(private, public),
        FleetCommand::Token {
            devices,
            key,
            ttl,
            claims,
            site,
        } => {
            return print_tokens(devices, key, *ttl, claims, site.clone(), as_json);
        }
        FleetCommand::Create {
            name,
            key,
            read,
            write,
            rate,
            volume,
        } => {
            let document = Document {
                keys: public_keys(key)?,
                read: read.clone(),
                write: write.clone(),
                rate: *rate,
                volume: *volume,
            };
            let response = client()?
                .create(&path(name), &document, replaced_warning("fleet", name))
                .await?;
            output::warnings(&output::read::<FleetView>(&response)?.warnings);
            response
        }
        FleetCommand::Ls => return client()?.show("/v1/fleets", as_json, print_fleets).await,
        FleetCommand::Show { name } => {
            return client()?.show(&path(name), as_json, print_fleet).await;
        }
        FleetCommand::Set(arguments) => {
            return output::answer(&set(&client()?, arguments).await?, as_json, print_fleet);
        }
        FleetCommand::Device { name, id } => {
            let path = format!("{}/devices/{}", path(name), escape(id.as_bytes()));
            return client()?.show(&path, as_json, print_device).await;
        }
        FleetCommand::Block(devices) => block_or_unblock(&client()?, devices, "block").await?,
        FleetCommand::Unblock(devices) => block_or_unblock(&client()?, devices, "unblock").await?,
        FleetCommand::Blocked { name } => return print_blocked(&client()?, name, as_json).await,
        FleetCommand::Rm { name } => {
            prompt::confirm(
                &format!(
                    "This shuts out all devices of fleet {name}, and forgets which are blocked."
                ),
                name,
            )?;
            client()?.delete(&path(name)).await?;
            output::note(format_args!("fleet {name} is removed"));
            return Ok(());
        }
    };

    output::answer(&fleet, as_json, |fleet| {
        print_fleets(Fleets {
            fleets: vec![fleet],
        })
    })
}

async fn set(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
    let SetArguments {
        name,
        key,
        read,
        no_read,
        write,
        no_write,
        rate,
        volume,
    } = arguments;
    let keys = public_keys(key)?;

    let change = |current: FleetView| {
        Ok(Document {
            keys: given_or(&keys, current.keys),
            read: if *no_read {
                Vec::new()
            } else {
                given_or(read, current.read)
            },
            write: if *no_write {
                Vec::new()
            } else {
                given_or(write, current.write)
            },
            rate: Some(rate.unwrap_or(current.rate)),
            // The node keeps the volume if the request has none.
            volume: *volume,
        })
    };
    let (_, response) = client.update(&path(name), change).await?;
    Ok(response)
}

/// Reads and parses public keys locally, so that a private key is not sent by mistake.
fn public_keys(files: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let read_keys = |file: &PathBuf| {
        keys::read_public(&secret::read_whole(file, PEM_BYTES_MAX)?)
            .map_err(|error| bad_data(file.display(), error))
    };
    let keys = files.iter().map(read_keys).collect::<Result<Vec<_>, _>>()?;
    Ok(keys.iter().flatten().map(keys::write_public).collect())
}

fn keygen(private: &Path, public: &Path) -> Done {
    if let Some(existing) = [private, public].into_iter().find(|file| file.is_file()) {
        return Err(bad_data(existing.display(), "this file exists"));
    }

    let key = keys::generate().map_err(|error| Failure::io("randomness", &error))?;
    let factory =
        Factory::new(key.reveal().as_bytes()).map_err(|error| bad_data("the new key", error))?;

    user_file::write_new_secret(private, key.reveal().as_bytes())
        .map_err(|error| Failure::io(private.display(), &error))?;
    user_file::write(
        public,
        keys::write_public(&factory.public).as_bytes(),
        Privacy::Public,
    )
    .map_err(|error| Failure::io(public.display(), &error))?;

    output::note(format_args!(
        "{} makes tokens, so keep it in the factory; {} is for `fleet create --key`",
        private.display(),
        public.display()
    ));
    Ok(())
}

fn parse_site(text: &str) -> Result<String, InvalidSiteName> {
    check_site_name(text).map(|()| text.to_owned())
}

fn parse_claim(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .ok_or("write it as NAME=TEXT")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn print_tokens(
    devices: &DeviceArguments,
    key: &Path,
    ttl_ms: Option<u64>,
    claims: &[(String, String)],
    site: Option<String>,
    as_json: bool,
) -> Done {
    let claims = claims
        .iter()
        .map(|(name, value)| (name.clone(), json!(value)))
        .collect();
    let mut factory = Factory::new(&secret::read_whole(key, PEM_BYTES_MAX)?)
        .map_err(|error| bad_data(key.display(), error))?;
    factory.site = site;

    let expires_ms = ttl_ms.map(|ms| WallTime::now().as_millis().saturating_add(ms));
    let is_single_device = devices.id.len() == 1;
    for id in devices.read()? {
        let token = factory
            .token_with_claims(&devices.name, &id, expires_ms, &claims)
            .map_err(|error| bad_data(&id, error))?;
        let line = match (as_json, is_single_device) {
            (true, _) => format!("{}\n", json!({ "id": id, "token": token })),
            (false, true) => format!("{token}\n"),
            (false, false) => format!("{id}\t{token}\n"),
        };
        output::print_raw(line.as_bytes())?;
    }
    Ok(())
}

async fn block_or_unblock(
    client: &Client,
    devices: &DeviceArguments,
    verb: &str,
) -> Result<Value, Failure> {
    let ids = devices.read()?;
    let path = path(&devices.name);

    for (done, batch) in (0..)
        .step_by(IDS_PER_REQUEST)
        .zip(ids.chunks(IDS_PER_REQUEST))
    {
        let request = DeviceIds {
            ids: batch.to_vec(),
        };
        let result = client.post(&format!("{path}/{verb}"), &request).await;
        if result.is_err() && done > 0 {
            output::note(format_args!(
                "the first {done} ids are done; the same command continues"
            ));
        }
        result?;
    }

    client.request(Method::GET, &path).await
}

async fn print_blocked(client: &Client, name: &str, as_json: bool) -> Done {
    let mut after = Some(String::new());
    while let Some(last) = after {
        let page: BlockedDevices = client
            .get(&format!(
                "{}/blocked?after={}",
                path(name),
                escape(last.as_bytes())
            ))
            .await?;
        for id in page.ids {
            output::line(if as_json {
                json!({ "id": id }).to_string()
            } else {
                id
            });
        }
        after = page.next;
    }
    Ok(())
}

fn print_fleets(Fleets { fleets }: Fleets) {
    let row = |fleet: FleetView| {
        [
            fleet.name,
            fleet.read.join(" "),
            fleet.write.join(" "),
            format!("{}/s", fleet.rate),
            fleet.fingerprints.join(" "),
            fleet.blocked.to_string(),
            size::describe_limit(fleet.volume),
        ]
    };
    print_table(
        fleets,
        ["NAME", "READ", "WRITE", "RATE", "KEYS", "BLOCKED", "VOLUME"],
        row,
        "there are no fleets; `ringfort fleet create` makes one",
    )
}

fn print_fleet(fleet: FleetView) {
    print_pairs(&[
        ("name", fleet.name),
        ("keys", fleet.fingerprints.join(" ")),
        ("read", fleet.read.join(" ")),
        ("write", fleet.write.join(" ")),
        ("rate", format!("{}/s", fleet.rate)),
        ("volume", size::describe_limit(fleet.volume)),
        ("blocked", fleet.blocked.to_string()),
    ]);
    output::warnings(&fleet.warnings);
}

fn print_device(
    DeviceDetails {
        device,
        contact,
        unanswered,
    }: DeviceDetails,
) {
    output::line(format_args!(
        "{} of fleet {} is {}",
        device.id,
        device.fleet,
        if device.blocked {
            "blocked"
        } else {
            "not blocked"
        }
    ));

    if let Some(DeviceRow {
        state,
        last_contact,
        alarms,
        error,
        ..
    }) = contact
    {
        output::line(format_args!(
            "state: {state}; last contact: {}",
            last_contact.as_deref().unwrap_or("none")
        ));
        match error {
            Some(error) => output::line(cell(&format!("alarms: unknown: {error}"))),
            None if alarms.is_empty() => {}
            None => output::line(cell(&format!("alarms: {}", alarms.join(", ")))),
        }
    }

    output::warnings(&Vec::from_iter(
        unanswered
            .iter()
            .map(|it| format!("{} is left out: {}", it.machine, it.why)),
    ));

    for part in device.parts {
        output::line(cell(&format!(
            "{}/{} ({})",
            part.bucket,
            part.prefix,
            part.rights()
        )));
        let present = part.present.iter().map(|presence| {
            format!(
                "{} is {} since {}, at {}",
                presence.id,
                presence.state,
                presence.since,
                presence.machines.join(", ")
            )
        });
        let keys = part.keys.iter().map(|key| {
            format!(
                "{}, {}, written {}",
                key.key,
                units::size(key.size),
                key.written
            )
        });

        present
            .chain(keys)
            .chain(part.more.then(|| "and more".to_owned()))
            .chain(part.error.clone())
            .for_each(|line| output::line(format_args!("  {}", cell(&line))));
    }
}
