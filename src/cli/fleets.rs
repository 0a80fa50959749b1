//! `ringfort fleet` manages fleets: groups of devices that share access rules and token-signing
//! keys. The subcommands `keygen` and `token` need no cluster, so a device manufacturer can run
//! them offline.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::Method;
use ringfort_base::file::Privacy;
use ringfort_base::time::WallTime;
use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::definition::{option_values_or, replaced_definition_warning};
use crate::output::{CommandResult, Failure};
use crate::table::{format_cell, print_pairs, print_table};
use crate::{output, prompt, secret};
use ringfort_api::fleets::{BlockedDevices, DeviceDetails, DeviceIds, Fleets};
use ringfort_apps::devices::DeviceRow;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::{size, units, user_file};
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::{Document, FleetView};
use ringfort_proto::access::fleet::{InvalidSiteName, check_id, check_site_name};

/// The maximum number of device ids in one block or unblock request. The request body stays within
/// its size limit even if every id has the maximum length and every byte is escaped.
const IDS_PER_REQUEST: usize = 240;

#[derive(Subcommand, Debug)]
pub enum FleetCommand {
    /// Generate a key pair: you sign device tokens with the private key, and the cluster verifies
    /// them with the public key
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
        /// The fleet's name, which its tokens carry in the `iss` claim
        name: String,
        /// A public key, Ed25519 or P-256; may be repeated
        #[arg(long, value_name = "FILE", required = true)]
        key: Vec<PathBuf>,
        /// Data keys or documents that a device may read, such as 'config/{id}/' or document:hours;
        /// may be repeated
        #[arg(long, value_name = "PATTERN")]
        read: Vec<String>,
        /// Data keys that a device may write, such as 'readings/{id}/'; may be repeated
        #[arg(long, value_name = "PATTERN")]
        write: Vec<String>,
        /// Rate limit per device, in requests per second [default: 100]
        #[arg(long, value_name = "COUNT")]
        rate: Option<u32>,
        /// Limit on the bytes that one device may write per hour, such as 1GiB, or `none` [default:
        /// unchanged; 64MiB for a new fleet]
        #[arg(long, value_name = "SIZE", value_parser = size::parse_limit)]
        volume: Option<u64>,
    },
    /// Sign and print a device token; for several devices, each line has the device id, a tab and
    /// the token
    Token {
        #[command(flatten)]
        devices: DeviceArguments,
        /// The fleet's private key
        #[arg(long, value_name = "FILE", default_value = "private.pem")]
        key: PathBuf,
        /// How long the tokens are valid, such as 365d [default: no expiry]
        #[arg(long, value_name = "DURATION", value_parser = units::parse_duration_ms)]
        ttl: Option<u64>,
        /// Add a claim to the token, which the cluster's app reads from `ctx.device.claims`; may be
        /// repeated
        #[arg(long = "claim", value_name = "NAME=TEXT", value_parser = parse_claim)]
        claims: Vec<(String, String)>,
        /// Make the token valid only in the cluster whose setting `site_name` is NAME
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
    /// Change only the given options of a fleet
    Set(SetArguments),
    /// Show a device's state, last contact, alarms, stored keys and presence (online status)
    Device {
        /// The fleet
        name: String,
        /// The device
        id: String,
    },
    /// Block devices, so that all machines refuse their requests
    Block(DeviceArguments),
    /// Unblock devices, so that their requests are accepted again
    Unblock(DeviceArguments),
    /// Print the ids of the blocked devices
    Blocked {
        /// The fleet
        name: String,
    },
    /// Remove a fleet and its list of blocked ids; the data that its devices wrote is retained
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
    /// Replace the list of public keys; repeat the option for each key. Tokens signed with any
    /// other key stop working
    #[arg(long, value_name = "FILE")]
    key: Vec<PathBuf>,
    /// Replace the patterns of data keys that a device may read; repeat the option for each pattern
    #[arg(long, value_name = "PATTERN")]
    read: Vec<String>,
    /// Remove all read patterns
    #[arg(long, conflicts_with = "read")]
    no_read: bool,
    /// Replace the patterns of data keys that a device may write; repeat the option for each
    /// pattern
    #[arg(long, value_name = "PATTERN")]
    write: Vec<String>,
    /// Remove all write patterns
    #[arg(long, conflicts_with = "write")]
    no_write: bool,
    /// Rate limit per device, in requests per second
    #[arg(long, value_name = "COUNT")]
    rate: Option<u32>,
    /// Limit on the bytes that one device may write per hour, such as 1GiB, or `none`
    #[arg(long, value_name = "SIZE", value_parser = size::parse_limit)]
    volume: Option<u64>,
}

#[derive(Args, Debug)]
pub struct DeviceArguments {
    /// The fleet
    name: String,
    /// The ids of the devices
    #[arg(required_unless_present = "ids")]
    id: Vec<String>,
    /// A file with one device id on each line; `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "id")]
    ids: Option<PathBuf>,
}

fn bad_input(subject: impl std::fmt::Display, reason: impl std::fmt::Display) -> Failure {
    Failure::bad_data(format!("{subject}: {reason}; nothing was changed"))
}

impl DeviceArguments {
    /// Returns the device ids from the command line, or from the `--ids` file. One invalid id
    /// rejects the whole list.
    fn read_ids(&self) -> Result<Vec<String>, Failure> {
        let Some(file) = &self.ids else {
            return self
                .id
                .iter()
                .map(|id| {
                    check_id(id)
                        .map(|()| id.clone())
                        .map_err(|error| bad_input(id.escape_debug(), error))
                })
                .collect();
        };

        let bytes = user_file::read(file).map_err(|error| Failure::io(file.display(), &error))?;
        let text = ringfort_base::text::decode(&bytes)
            .map_err(|error| bad_input(file.display(), error))?;
        let text = text.replace("\r\n", "\n");
        let numbered_ids = (1..)
            .zip(text.split(['\n', '\r']).map(str::trim))
            .filter(|(_, id)| !id.is_empty());

        let check_line = |(line_number, id): (u64, &str)| {
            let location = || format!("{}, line {line_number}", file.display());
            // Reject CSV. A whole row would be taken as one id, so `block` would succeed without
            // blocking the intended device.
            if id.contains([',', ';', '"', '\t']) {
                let reason = "this looks like a table; save only the ids, one on each line";
                return Err(bad_input(location(), reason));
            }
            check_id(id).map_err(|error| bad_input(location(), error))?;
            Ok(id.to_owned())
        };
        numbered_ids.map(check_line).collect()
    }
}

fn fleet_path(name: &str) -> String {
    format!("/v1/fleets/{}", escape(name.as_bytes()))
}

pub async fn run(
    command: &FleetCommand,
    connect: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> CommandResult {
    let fleet_json = match command {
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
            let definition = Document {
                keys: read_public_keys(key)?,
                read: read.clone(),
                write: write.clone(),
                rate: *rate,
                volume: *volume,
            };
            let response = connect()?
                .create_or_replace(
                    &fleet_path(name),
                    &definition,
                    replaced_definition_warning("fleet", name),
                )
                .await?;
            output::warnings(&output::parse_response::<FleetView>(&response)?.warnings);
            response
        }
        FleetCommand::Ls => {
            return connect()?
                .get_and_print("/v1/fleets", as_json, print_fleets)
                .await;
        }
        FleetCommand::Show { name } => {
            return connect()?
                .get_and_print(&fleet_path(name), as_json, print_fleet)
                .await;
        }
        FleetCommand::Set(arguments) => {
            return output::print_response(
                &update_fleet(&connect()?, arguments).await?,
                as_json,
                print_fleet,
            );
        }
        FleetCommand::Device { name, id } => {
            let path = format!("{}/devices/{}", fleet_path(name), escape(id.as_bytes()));
            return connect()?.get_and_print(&path, as_json, print_device).await;
        }
        FleetCommand::Block(devices) => block_or_unblock(&connect()?, devices, "block").await?,
        FleetCommand::Unblock(devices) => block_or_unblock(&connect()?, devices, "unblock").await?,
        FleetCommand::Blocked { name } => return print_blocked(&connect()?, name, as_json).await,
        FleetCommand::Rm { name } => {
            prompt::confirm(
                &format!(
                    "This shuts out all devices of fleet {name}, and forgets which are blocked."
                ),
                name,
            )?;
            connect()?.delete(&fleet_path(name)).await?;
            output::note(format_args!("fleet {name} is removed"));
            return Ok(());
        }
    };

    output::print_response(&fleet_json, as_json, |fleet| {
        print_fleets(Fleets {
            fleets: vec![fleet],
        })
    })
}

async fn update_fleet(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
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
    let keys = read_public_keys(key)?;

    let apply_options = |current: FleetView| {
        Ok(Document {
            keys: option_values_or(&keys, current.keys),
            read: if *no_read {
                Vec::new()
            } else {
                option_values_or(read, current.read)
            },
            write: if *no_write {
                Vec::new()
            } else {
                option_values_or(write, current.write)
            },
            rate: Some(rate.unwrap_or(current.rate)),
            // Unlike the other fields, this one needs no fallback to `current`. If it is `None`,
            // the node keeps the current limit.
            volume: *volume,
        })
    };
    let (_, response) = client.update(&fleet_path(name), apply_options).await?;
    Ok(response)
}

/// Returns the public keys in `files` as PEM. The files are parsed locally, so a private key given
/// by mistake is never sent to the node.
fn read_public_keys(files: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let read_keys = |file: &PathBuf| {
        keys::parse_public_keys(&secret::read_bytes(file, PEM_BYTES_MAX)?)
            .map_err(|error| bad_input(file.display(), error))
    };
    let keys = files.iter().map(read_keys).collect::<Result<Vec<_>, _>>()?;
    Ok(keys.iter().flatten().map(keys::public_key_to_pem).collect())
}

fn keygen(private_key_file: &Path, public_key_file: &Path) -> CommandResult {
    if let Some(existing_file) = [private_key_file, public_key_file]
        .into_iter()
        .find(|file| file.is_file())
    {
        return Err(bad_input(existing_file.display(), "this file exists"));
    }

    let private_key =
        keys::generate_private_key().map_err(|error| Failure::io("randomness", &error))?;
    let token_issuer = TokenIssuer::new(private_key.reveal().as_bytes())
        .map_err(|error| bad_input("the new key", error))?;

    user_file::write_new_secret(private_key_file, private_key.reveal().as_bytes())
        .map_err(|error| Failure::io(private_key_file.display(), &error))?;
    user_file::write(
        public_key_file,
        keys::public_key_to_pem(&token_issuer.public_key).as_bytes(),
        Privacy::Public,
    )
    .map_err(|error| Failure::io(public_key_file.display(), &error))?;

    output::note(format_args!(
        "{} makes tokens, so keep it in the factory; {} is for `fleet create --key`",
        private_key_file.display(),
        public_key_file.display()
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
    private_key_file: &Path,
    ttl_ms: Option<u64>,
    claims: &[(String, String)],
    site: Option<String>,
    as_json: bool,
) -> CommandResult {
    let claims = claims
        .iter()
        .map(|(name, value)| (name.clone(), json!(value)))
        .collect();
    let mut token_issuer = TokenIssuer::new(&secret::read_bytes(private_key_file, PEM_BYTES_MAX)?)
        .map_err(|error| bad_input(private_key_file.display(), error))?;
    token_issuer.site_name = site;

    let expires_at_ms = ttl_ms.map(|ttl_ms| WallTime::now().as_millis().saturating_add(ttl_ms));
    let is_single_device = devices.id.len() == 1;
    for id in devices.read_ids()? {
        let token = token_issuer
            .issue_token_with_claims(&devices.name, &id, expires_at_ms, &claims)
            .map_err(|error| bad_input(&id, error))?;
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
    action: &str,
) -> Result<Value, Failure> {
    let ids = devices.read_ids()?;
    let path = fleet_path(&devices.name);

    for (sent_count, batch) in (0..)
        .step_by(IDS_PER_REQUEST)
        .zip(ids.chunks(IDS_PER_REQUEST))
    {
        let request = DeviceIds {
            ids: batch.to_vec(),
        };
        let result = client.post(&format!("{path}/{action}"), &request).await;
        if result.is_err() && sent_count > 0 {
            output::note(format_args!(
                "the first {sent_count} ids are done; the same command continues"
            ));
        }
        result?;
    }

    client.request(Method::GET, &path).await
}

async fn print_blocked(client: &Client, name: &str, as_json: bool) -> CommandResult {
    let mut next_cursor = Some(String::new());
    while let Some(cursor) = next_cursor {
        let page: BlockedDevices = client
            .get(&format!(
                "{}/blocked?after={}",
                fleet_path(name),
                escape(cursor.as_bytes())
            ))
            .await?;
        for id in page.ids {
            output::line(if as_json {
                json!({ "id": id }).to_string()
            } else {
                id
            });
        }
        next_cursor = page.next;
    }
    Ok(())
}

fn print_fleets(Fleets { fleets }: Fleets) {
    let to_row = |fleet: FleetView| {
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
        to_row,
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
        unresponsive_machines,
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
            Some(error) => output::line(format_cell(&format!("alarms: unknown: {error}"))),
            None if alarms.is_empty() => {}
            None => output::line(format_cell(&format!("alarms: {}", alarms.join(", ")))),
        }
    }

    output::warnings(&Vec::from_iter(unresponsive_machines.iter().map(
        |unresponsive_machine| {
            format!(
                "{} is left out: {}",
                unresponsive_machine.machine, unresponsive_machine.why
            )
        },
    )));

    for key_range in device.parts {
        output::line(format_cell(&format!(
            "{}/{} ({})",
            key_range.bucket,
            key_range.prefix,
            key_range.rights()
        )));
        let presence_lines = key_range.present.iter().map(|presence| {
            format!(
                "{} is {} since {}, at {}",
                presence.id,
                presence.state,
                presence.since,
                presence.machines.join(", ")
            )
        });
        let key_lines = key_range.keys.iter().map(|key| {
            format!(
                "{}, {}, written {}",
                key.key,
                units::size(key.size),
                key.written
            )
        });

        presence_lines
            .chain(key_lines)
            .chain(key_range.more.then(|| "and more".to_owned()))
            .chain(key_range.error.clone())
            .for_each(|line| output::line(format_args!("  {}", format_cell(&line))));
    }
}
