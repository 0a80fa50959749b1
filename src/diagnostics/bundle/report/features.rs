//! Builds the tables about request outcomes, resource usage and features (such as queues and sinks)
//! for a diagnostics bundle's report. An unused feature has no rows, so its table is omitted.

use serde_json::Value;

use super::{Table, TableSpec, build_table, cells, run_rows};
use crate::bundle::documents::{Documents, document_items, format_mib, number_at, text_at};
use ringfort_base::units;

const TABLE_SPECS: &[TableSpec] = &[
    (
        "outcomes",
        "What clients get (counts per minute)",
        "outcomes",
        "/series",
        "Last seen=/last|What=/text|Last minute=/last_minute|Last hour=/last_hour|Last day=/last_day|Mean time=/mean_ms",
    ),
    (
        "slowest",
        "Slowest requests",
        "requests",
        "/slowest",
        "When=/at|Machine=/machine|Kind=/activity|In=/object|Token=/token|Result=/result|Took=/time_us|\
         Waited for a slot=/admission_us|For its body=/body_us|Work=/work_us",
    ),
    (
        "busiest",
        "Busiest keys",
        "requests",
        "/busiest",
        "Bucket=/bucket|Hash of the key=/hash|Requests, about=/requests",
    ),
    (
        "buckets",
        "Buckets",
        "definitions",
        "/buckets",
        "Bucket=/bucket|Kind=/kind|Copies=/copies|TTL=/ttl|Class=/class|Strong fields=/field",
    ),
    (
        "indexes",
        "Indexes",
        "definitions",
        "/indexes",
        "Bucket=/bucket|Index=/object|Field=/field|Type=/kind",
    ),
    (
        "tokens",
        "Tokens",
        "definitions",
        "/tokens",
        "Token=/token|Scopes=/what|Only in=/patterns|Expires=/until",
    ),
    (
        "fleets",
        "Fleets",
        "fleets",
        "/fleets",
        "Fleet=/name|Keys=/keys|Reads=/read|Writes=/write|Requests a second=/limit|Bytes an hour=/volume|\
         Blocked=/blocked",
    ),
    (
        "documents",
        "Documents in force",
        "documents",
        "/documents",
        DOCUMENT_VERSION_COLUMNS,
    ),
    (
        "staged",
        "Staged versions",
        "documents",
        "/staged",
        DOCUMENT_VERSION_COLUMNS,
    ),
    (
        "routes",
        "Routes",
        "documents",
        "/routes",
        "Paths=/patterns|Target=/to|Rules=/count",
    ),
    (
        "queues",
        "Queues",
        "queues",
        "/queues",
        "Queue=/bucket|Waiting=/waiting|Oldest=/since|Running=/running|Delayed=/delayed|Dead=/dead",
    ),
    (
        "sinks",
        "Sinks",
        "sinks",
        "/sinks",
        "Sink=/name|Kind=/kind|Buckets=/bucket|State=/state|Waiting=/waiting|Oldest=/since|Parked=/parked|\
         Bytes of the log=/bytes|Their limit=/bytes_max|Last error=/failure",
    ),
    (
        "sources",
        "Sources",
        "sources",
        "/sources",
        "Source=/name|Mode=/kind|Bucket=/bucket|Schedule=/schedule|State=/state|Failure=/failure",
    ),
    (
        "schedules",
        "Tasks",
        "tasks",
        "/tasks",
        "Task=/name|Schedule=/schedule|State=/state|Next=/next",
    ),
    (
        "app",
        "The app",
        "app",
        "/app/machines",
        "Machine=/machine|Version=/version|Calls=/calls|Failures=/failures|Restarts=/restarts|\
         Timers=/timers/fired|Late=/timers/late|Problem=/problem",
    ),
    (
        "versions",
        "Versions of the app",
        "app",
        "/app/versions",
        "Version=/version|Deployed=/at|SHA-256=/sha256",
    ),
    (
        "servers",
        "Servers of the app",
        "app",
        "/app/servers",
        "Server=/name|Address=/origin|Has a secret=/has_secret",
    ),
];

const DOCUMENT_VERSION_COLUMNS: &str =
    "Document=/name|Version=/version|In force from=/from|Made=/at|By=/by|Content=/what";

/// The tables for features whose only data in a bundle is request statistics, as
/// `(HTML id, title, keywords)`. A table shows each time series whose `activity` field contains one
/// of the keywords.
const OUTCOME_TABLE_SPECS: [(&str, &str, &[&str]); 5] = [
    (
        "presence",
        "Presence",
        &["devices", "presence", "sign-offs"],
    ),
    ("watches", "Watches", &["watchers", "streams", "waits"]),
    ("registers", "Registers", &[" ids", "saves"]),
    ("cache", "Cache", &["cache"]),
    ("files", "Files", &["uploads", "downloads"]),
];

pub(super) fn tables(documents: &Documents) -> Vec<Table> {
    let has_app = !document_items(documents, "app", "/app/versions").is_empty();
    let mut tables = vec![resource_usage_table(documents)];

    for spec in TABLE_SPECS {
        let (_, _, document_name, ..) = *spec;
        if document_name != "app" || has_app {
            tables.push(build_table(documents, *spec));
        }
    }

    for (id, title, keywords) in OUTCOME_TABLE_SPECS {
        let matches_keyword = |row: &&Value| {
            keywords
                .iter()
                .any(|keyword| text_at(row, "/activity").contains(keyword))
        };
        let rows = document_items(documents, "outcomes", "/series")
            .iter()
            .filter(matches_keyword);
        let rows = rows
            .map(|row| cells(row, &["/object", "/text", "/last_minute", "/last_day"]))
            .collect();
        let headings = ["Bucket", "What", "Last minute", "Mean of the last day"];
        tables.push(Table::new(id, title, &headings, rows));
    }

    tables.extend([
        source_runs_table(documents),
        second_site_table(documents),
        standby_table(documents),
    ]);
    tables
}

fn source_runs_table(documents: &Documents) -> Table {
    let headings = ["Source", "Due", "Outcome", "Rows", "Columns", "Why"];
    let pointers = ["/at", "/verdict", "/what", "/columns", "/failure"];
    let rows = run_rows(document_items(documents, "sources", "/sources"), &pointers);
    Table::new("source-runs", "Latest runs of sources", &headings, rows)
}

fn second_site_table(documents: &Documents) -> Table {
    let site_link = documents
        .get("site")
        .and_then(|site| site.get("link"))
        .filter(|site_link| site_link.is_object());
    let row = site_link.map(|site_link| {
        cells(
            site_link,
            &[
                "/state",
                "/kind",
                "/count",
                "/heard",
                "/outgoing/waiting",
                "/incoming/waiting",
            ],
        )
    });
    let headings = [
        "State",
        "Direction",
        "Buckets",
        "Last contact",
        "To send",
        "To receive",
    ];
    Table::new("site", "Second site", &headings, Vec::from_iter(row))
}

fn standby_table(documents: &Documents) -> Table {
    let to_row = |pair: &Value| {
        let lag = number_at(pair, "/lag_ms")
            .map_or_else(|| "cannot take over".to_owned(), units::two_unit_duration);
        let mut row = cells(pair, &["/state", "/term", "/obstacles", "/unsent_keys"]);
        row.insert(1, lag);
        row
    };
    let headings = [
        "Role of this site",
        "Lag of the standby",
        "Takeovers",
        "Obstacles",
        "Unsent keys",
    ];
    let rows = Vec::from_iter(documents.get("standby").map(to_row));
    Table::new("standby", "Standby", &headings, rows)
}

fn resource_usage_table(documents: &Documents) -> Table {
    let pools = document_items(documents, "requests", "/pools").iter();
    let mut rows: Vec<_> = pools
        .map(|pool| cells(pool, &["/machine", "/what", "/used", "/limit"]))
        .collect();

    for machine in document_items(documents, "machines", "/machines") {
        let name = text_at(machine, "/name");
        let member = document_items(documents, "members", "/members")
            .iter()
            .find(|member| text_at(member, "/name") == name);
        let number_text_at = |pointer| number_at(machine, pointer).map(|count| count.to_string());
        let cpu_load = member
            .and_then(|member| number_at(member, "/figures/load"))
            .map(|percent| format!("{percent} %"));
        let cpu_limit = number_text_at("/process/cpu_limit_percent")
            .map(|percent| format!("{percent} % of one processor"));
        let no_memory_limit_text = format_mib(machine, "/process/machine_free")
            .map(|free| format!("none; {free} are free"));
        let disk_used = number_at(machine, "/disk/total")
            .zip(number_at(machine, "/disk/free"))
            .map(|(total, free)| total.saturating_sub(free));

        let usages = [
            (
                "Processors",
                cpu_load,
                cpu_limit.or(Some("100 %".to_owned())),
            ),
            (
                "Memory",
                format_mib(machine, "/process/memory"),
                format_mib(machine, "/process/memory_limit").or(no_memory_limit_text),
            ),
            (
                "Disk",
                format_mib(&disk_used.into(), ""),
                format_mib(machine, "/disk/total"),
            ),
            (
                "Open files",
                number_text_at("/process/open_files"),
                number_text_at("/process/open_files_max"),
            ),
        ];
        rows.extend(usages.into_iter().filter_map(|(label, used, limit)| {
            Some(vec![name.clone(), label.to_owned(), used?, limit?])
        }));
    }

    rows.sort();
    let headings = ["Machine", "What", "In use", "Limit"];
    Table::new("resources", "Resources and their limits", &headings, rows)
}
