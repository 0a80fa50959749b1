//! `ringfort device` lists, shows and removes the devices of all fleets. A fleet is a group of
//! devices that share access rules and token-signing keys.

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use hyper::Method;

use crate::client::{Client, escape, with_query};
use crate::fleets::{self, FleetCommand};
use crate::output::{self, CommandResult, Failure};
use crate::table::{print_table, text_or_empty};
use ringfort_apps::devices::{DeviceList, DeviceRow, Filter};

#[derive(Subcommand, Debug)]
pub enum DeviceCommand {
    /// List devices with their state, last contact and alarms
    #[command(visible_alias = "list")]
    Ls(ListArguments),
    /// Show a device's state, last contact, alarms, stored keys and presence (online status)
    Show {
        /// The fleet
        fleet: String,
        /// The device
        id: String,
    },
    /// Remove a retired device from the list; its data is kept and its token stays valid
    #[command(visible_alias = "remove")]
    Rm {
        /// The fleet
        fleet: String,
        /// The device
        id: String,
    },
}

#[derive(Args, Debug)]
pub struct ListArguments {
    /// Only the devices of this fleet
    #[arg(long)]
    fleet: Option<String>,
    /// Only devices whose id contains this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only devices in this state
    #[arg(long, value_parser = PossibleValuesParser::new(Filter::ALL.map(Filter::name)))]
    only: Option<String>,
    /// How long after its last request a device counts as active [default: 15m]
    #[arg(long, value_name = "DURATION")]
    within: Option<String>,
    /// For paging: only devices whose id sorts after ID
    #[arg(long, value_name = "ID")]
    after: Option<String>,
    /// Maximum number of devices to list, at most 500
    #[arg(long, default_value_t = 100)]
    limit: usize,
}

pub async fn run(
    command: &DeviceCommand,
    connect: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> CommandResult {
    match command {
        DeviceCommand::Ls(arguments) => list(&connect()?, arguments, as_json).await,
        DeviceCommand::Show { fleet, id } => {
            fleets::run(
                &FleetCommand::Device {
                    name: fleet.clone(),
                    id: id.clone(),
                },
                connect,
                as_json,
            )
            .await
        }
        DeviceCommand::Rm { fleet, id } => {
            let [escaped_fleet, escaped_id] = [fleet, id].map(|text| escape(text.as_bytes()));
            connect()?
                .delete(&format!("/v1/fleets/{escaped_fleet}/devices/{escaped_id}"))
                .await?;
            output::note(format_args!("{id} is off the list until its next request"));
            Ok(())
        }
    }
}

async fn list(client: &Client, arguments: &ListArguments, as_json: bool) -> CommandResult {
    let limit = arguments.limit.to_string();
    let query = [
        ("limit", Some(limit.as_str())),
        ("fleet", arguments.fleet.as_deref()),
        ("search", arguments.search.as_deref()),
        ("only", arguments.only.as_deref()),
        ("within", arguments.within.as_deref()),
        ("after", arguments.after.as_deref()),
    ];
    let path = with_query("/v1/devices", &query);

    let response = client.request(Method::GET, &path).await?;
    output::print_response(&response, as_json, |list: DeviceList| {
        let to_row = |device: DeviceRow| {
            let alarms = device.error.map_or_else(
                || device.alarms.join(","),
                |error| format!("unknown: {error}"),
            );
            [
                device.id,
                text_or_empty(device.fleet),
                device.state.to_string(),
                text_or_empty(device.last_contact),
                alarms,
            ]
        };
        print_table(
            list.devices,
            ["DEVICE", "FLEET", "STATE", "LAST CONTACT", "ALARMS"],
            to_row,
            "no device matches",
        );

        if let Some(next_cursor) = list.next {
            output::note(format_args!("more may follow: --after {next_cursor:?}"));
        }

        let mut warnings = Vec::from_iter(list.unanswered.iter().map(|unresponsive| {
            format!("{} is left out: {}", unresponsive.machine, unresponsive.why)
        }));
        if list.is_truncated {
            warnings.push("only the first 1,000 objects of each alarm were searched".to_owned());
        }
        if list.counts.is_full {
            warnings.push("a machine lists no further devices".to_owned());
        }
        output::warnings(&warnings);
    })
}
