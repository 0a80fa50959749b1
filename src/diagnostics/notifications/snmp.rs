//! Exposes the cluster's status through SNMP. Ringfort is a subagent (AgentX, RFC 2741) of the
//! machine's `snmpd`, the master agent. The customer's existing configuration of access, encryption
//! and trap receivers therefore applies. `installer/RINGFORT-MIB.txt` defines the objects.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agentx::encodings::{ID, OctetString, SearchRange, Value, VarBind, VarBindList};
use agentx::pdu::{
    Get, GetBulk, GetNext, Header, Notify, Open, Register, ResError, Response, Type,
};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;

use crate::alarms::Alarms;
use crate::status::StatusReporter;
use ringfort_cluster::members::Membership;
use ringfort_observe::alarm::{Alarm, AlarmKey, Finding, Subject};
use ringfort_proto::alarm_code::{Code, Severity};
use ringfort_runtime::Runtime;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::subsystem::Subsystem;
use ringfort_runtime::telemetry::Telemetry;
use ringfort_runtime::worker;
use ringfort_runtime::worker::{Stop, Wake, Worker};

/// The root OID of all Ringfort objects: net-snmp's experimental subtree (`netSnmpPlaypen`), then
/// 7480 (Ringfort's port number), then 1.
const ROOT_OID: [u32; 11] = [1, 3, 6, 1, 4, 1, 8072, 9999, 9999, 7480, 1];
/// The OID of the notification that reports an alarm.
const ALARM_TRAP_OID: [u32; 12] = [1, 3, 6, 1, 4, 1, 8072, 9999, 9999, 7480, 0, 1];
/// The standard variable `snmpTrapOID.0`, whose value identifies a notification.
const SNMP_TRAP_OID_VARIABLE: [u32; 11] = [1, 3, 6, 1, 6, 3, 1, 1, 4, 1, 0];
const HEADER_BYTES: usize = 20;
/// The size limit of an AgentX message's payload. It is ample, because an SNMP request has only a
/// few OIDs.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// The maximum length of a DisplayString.
const DISPLAY_STRING_BYTES_MAX: usize = 255;
const ALARM_POLL_INTERVAL: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
pub const MIB: &str = include_str!("../../../installer/RINGFORT-MIB.txt");

type Oid = Vec<u32>;
type ObjectTree = BTreeMap<Oid, Value>;

fn to_agentx_id(oid: &[u32]) -> io::Result<ID> {
    let text = oid
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(".");
    text.parse()
        .map_err(|_invalid| io::ErrorKind::InvalidData.into())
}

fn from_agentx_id(id: &ID) -> Oid {
    id.to_string()
        .split('.')
        .filter_map(|number| number.parse().ok())
        .collect()
}

/// Encodes a DisplayString, truncated at a character boundary if it is too long.
fn display_string(text: &str) -> Value {
    let end = text.floor_char_boundary(DISPLAY_STRING_BYTES_MAX);
    Value::OctetString(OctetString(text.get(..end).unwrap_or_default().to_owned()))
}

fn gauge(number: u64) -> Value {
    Value::Gauge32(u32::try_from(number).unwrap_or(u32::MAX))
}

/// Returns the result of a Get or GetNext request for each range.
fn resolve_ranges(tree: &ObjectTree, request_type: &Type, ranges: &[SearchRange]) -> Vec<VarBind> {
    let resolve = |range: &SearchRange| {
        let start = from_agentx_id(&range.start);
        let end = from_agentx_id(&range.end);
        if *request_type == Type::Get {
            let data = tree.get(&start).cloned().unwrap_or(Value::NoSuchInstance);
            return VarBind {
                name: range.start.clone(),
                data,
            };
        }
        next_object(tree, &start, range.start.include == 1, &end).unwrap_or(VarBind {
            name: range.start.clone(),
            data: Value::EndOfMibView,
        })
    };
    ranges.iter().map(resolve).collect()
}

/// Returns the first object between `start` and `end`. `start` is included only if `include_start`
/// is set, and `end` never is. An empty `end` sets no limit.
fn next_object(tree: &ObjectTree, start: &Oid, include_start: bool, end: &Oid) -> Option<VarBind> {
    let mut later_objects = tree
        .range(start.clone()..)
        .filter(|(name, _)| include_start || *name != start);
    let (name, data) = later_objects
        .next()
        .filter(|(name, _)| end.is_empty() || *name < end)?;
    Some(VarBind {
        name: to_agentx_id(name).ok()?,
        data: data.clone(),
    })
}

/// Returns the results of a GetBulk request. In each repetition, a repeater (a range that is looked
/// up repeatedly) continues from its previous result.
fn resolve_bulk(tree: &ObjectTree, bulk: &GetBulk) -> Vec<VarBind> {
    let (non_repeaters, repeaters) = bulk
        .sr
        .0
        .split_at(usize::from(bulk.non_repeaters).min(bulk.sr.0.len()));
    let mut results = resolve_ranges(tree, &Type::GetNext, non_repeaters);

    let mut ranges = repeaters.to_vec();
    for _repetition in 0..bulk.max_repetitions {
        let bindings = resolve_ranges(tree, &Type::GetNext, &ranges);
        if bindings
            .iter()
            .all(|binding| binding.data == Value::EndOfMibView)
        {
            results.extend(bindings);
            break;
        }
        for (range, binding) in ranges.iter_mut().zip(&bindings) {
            range.start = binding.name.clone();
            range.start.include = 0;
        }
        results.extend(bindings);
    }
    results
}

/// Why `snmpd` is unreachable, or `None` if there is no failure. This type is separate from
/// [`SnmpAgent`] to avoid a dependency cycle: the agent reads [`Alarms`], and [`Alarms`] reads this
/// failure.
#[derive(Default)]
pub struct SnmpFailure(Mutex<Option<String>>);

impl SnmpFailure {
    fn finding(&self, this_node: Subject) -> Option<Finding> {
        let cause = format!("It does not reach snmpd at {}.", self.0.lock().as_ref()?);
        Some(Finding::new(
            Code::SnmpFailing,
            this_node,
            cause,
            "Correct snmpd, or remove the setting `snmp_master`. Until then, no trap is sent.",
        ))
    }
}

impl Subsystem for SnmpFailure {
    fn local_findings(&self, this_node: Subject) -> Vec<Finding> {
        self.finding(this_node).into_iter().collect()
    }
}

/// Handles the requests of the machine's `snmpd`.
pub struct SnmpAgent {
    configuration: Arc<Configuration>,
    telemetry: Arc<Telemetry>,
    snmp_failure: Arc<SnmpFailure>,
    membership: Arc<Membership>,
    alarms: Arc<Alarms>,
    status: Arc<StatusReporter>,
}

impl SnmpAgent {
    pub fn new(
        runtime: &Runtime,
        snmp_failure: Arc<SnmpFailure>,
        membership: Arc<Membership>,
        alarms: Arc<Alarms>,
        status: Arc<StatusReporter>,
    ) -> Self {
        Self {
            configuration: runtime.configuration.clone(),
            telemetry: runtime.telemetry.clone(),
            snmp_failure,
            membership,
            alarms,
            status,
        }
    }

    /// Runs one session with `snmpd` until it fails. `reported_alarms` holds the alarms that were
    /// already sent as traps.
    async fn run_session(
        &self,
        master_socket: &Path,
        reported_alarms: &mut BTreeSet<AlarmKey>,
    ) -> io::Result<()> {
        let (mut stream, session_id) = open_session(master_socket).await?;
        let mut register = Register::new(to_agentx_id(&ROOT_OID)?);
        register.header.session_id = session_id;
        stream.write_all(&register.to_bytes()?).await?;
        let register_response = Response::from_bytes(&read_message(&mut stream).await?)?;
        if register_response.res_error != ResError::NoAgentXError {
            return Err(io::Error::other(format!(
                "it refuses: {:?}",
                register_response.res_error
            )));
        }

        *self.snmp_failure.0.lock() = None;
        tracing::info!("snmpd has the figures of this cluster");

        let mut poll_interval = tokio::time::interval(ALARM_POLL_INTERVAL);
        let (reader, mut writer) = stream.into_split();
        // Create the read future outside the loop, so that a timer tick does not cancel it.
        // Cancelling it would lose a partly read message.
        let mut read_future = Box::pin(read_message_owned(reader));
        loop {
            tokio::select! {
                message = &mut read_future => {
                    let (reader, message) = message?;
                    if let Some(response) = self.handle_message(&message)? {
                        writer.write_all(&response).await?;
                    }
                    read_future = Box::pin(read_message_owned(reader));
                }
                _instant = poll_interval.tick() => {
                    let alarms = self.alarms.list();
                    for (row, alarm) in (1..).zip(&alarms) {
                        if !reported_alarms.contains(&alarm.deduplication_key()) {
                            writer.write_all(&encode_trap(alarm, row, session_id)?).await?;
                        }
                    }
                    *reported_alarms = alarms.iter().map(Alarm::deduplication_key).collect();
                }
            }
        }
    }

    /// Returns the encoded response, or `None` if the message needs no response.
    fn handle_message(&self, message: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let header = Header::from_bytes(message)?;
        let mut response = Response::from_header(&header);
        let resolve = |ranges: &[SearchRange]| {
            let bindings = resolve_ranges(&self.object_tree(), &header.ty, ranges);
            Some(VarBindList(bindings))
        };
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "to everything else the answer is that it went well"
        )]
        match header.ty {
            Type::Get => response.vb = resolve(&Get::from_bytes(message)?.sr.0),
            Type::GetNext => response.vb = resolve(&GetNext::from_bytes(message)?.sr.0),
            Type::GetBulk => {
                let bindings = resolve_bulk(&self.object_tree(), &GetBulk::from_bytes(message)?);
                response.vb = Some(VarBindList(bindings));
            }
            // All objects are read-only.
            Type::TestSet => {
                (response.res_error, response.res_index) = (ResError::RequestDenied, 1)
            }
            Type::Response | Type::CleanupSet => return Ok(None),
            Type::Close => return Err(io::Error::other("it closed the session")),
            _ => {}
        }

        response.to_bytes().map(Some)
    }

    /// Returns the current values of all objects, by OID.
    fn object_tree(&self) -> ObjectTree {
        let status = self.status.view();
        let mut tree = ObjectTree::new();
        let mut insert =
            |suffix: &[u32], value| drop(tree.insert([&ROOT_OID[..], suffix].concat(), value));

        insert(&[1, 0], display_string(&status.name));
        insert(&[2, 0], display_string(&status.release));
        insert(&[3, 0], gauge(status.survives.machines as u64));
        insert(&[4, 0], gauge(status.alarms.len() as u64));
        insert(&[5, 0], Value::Counter64(self.telemetry.requests_total()));
        insert(&[6, 0], gauge(status.disk.free >> 20));
        insert(&[7, 0], gauge(status.disk.total >> 20));

        for member in self.membership.list() {
            let row = u32::try_from(member.id.0).unwrap_or(u32::MAX);
            insert(&[8, 1, 2, row], display_string(&member.name));
            insert(&[8, 1, 3, row], display_string(member.state.name()));
            insert(&[8, 1, 4, row], display_string(&member.reason));
        }

        for (row, alarm) in (1..).zip(&status.alarms) {
            let severity = if alarm.severity == Severity::Critical {
                1
            } else {
                2
            };
            insert(&[9, 1, 2, row], display_string(&alarm.code));
            insert(&[9, 1, 3, row], Value::Integer(severity));
            insert(&[9, 1, 4, row], display_string(&alarm.text));
            insert(&[9, 1, 5, row], display_string(&alarm.to_do));
        }
        tree
    }
}

/// Connects to `snmpd` and opens a session. Returns the stream and the session's id.
async fn open_session(master_socket: &Path) -> io::Result<(UnixStream, u32)> {
    let mut stream = UnixStream::connect(master_socket).await?;
    stream
        .write_all(&Open::new(to_agentx_id(&ROOT_OID)?, "ringfort").to_bytes()?)
        .await?;
    let session_id = Response::from_bytes(&read_message(&mut stream).await?)?
        .header
        .session_id;
    Ok((stream, session_id))
}

/// Checks that `snmpd`, the AgentX master agent, accepts a session on its socket.
pub(crate) async fn test_snmpd(master_socket: &Path) -> Result<String, SnmpdError> {
    open_session(master_socket)
        .await
        .map(|_| "snmpd answers".to_owned())
        .map_err(|source| SnmpdError::new(master_socket, source))
}

/// A session with `snmpd` failed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}{}", socket.display(), advice_for(source))]
pub(crate) struct SnmpdError {
    socket: PathBuf,
    source: io::Error,
}

impl SnmpdError {
    fn new(socket: &Path, source: io::Error) -> Self {
        Self {
            socket: socket.to_owned(),
            source,
        }
    }
}

/// Returns advice for a common error, or an empty string for any other error.
fn advice_for(error: &io::Error) -> &'static str {
    let advice = [
        (
            io::ErrorKind::PermissionDenied,
            "; set `agentXPerms` in snmpd.conf, and give the socket's directory the mode 0755",
        ),
        (
            io::ErrorKind::NotFound,
            "; snmpd.conf needs `master agentx`, and snmpd must run",
        ),
        (io::ErrorKind::ConnectionRefused, "; start snmpd"),
    ];
    advice
        .into_iter()
        .find(|(kind, _)| *kind == error.kind())
        .map_or("", |(_, advice)| advice)
}

/// Encodes the trap for an alarm. `row` is the alarm's row in the table of alarms.
fn encode_trap(alarm: &Alarm, row: u32, session_id: u32) -> io::Result<Vec<u8>> {
    let bind_column = |column: u32, value| {
        Ok::<_, io::Error>(VarBind {
            name: to_agentx_id(&[&ROOT_OID[..], &[9, 1, column, row]].concat())?,
            data: value,
        })
    };
    let bindings = vec![
        VarBind {
            name: to_agentx_id(&SNMP_TRAP_OID_VARIABLE)?,
            data: Value::ObjectIdentifier(to_agentx_id(&ALARM_TRAP_OID)?),
        },
        bind_column(2, display_string(alarm.code.name()))?,
        bind_column(4, display_string(&alarm.text))?,
        bind_column(5, display_string(&alarm.to_do))?,
    ];

    let mut notify = Notify::new(VarBindList(bindings));
    notify.header.session_id = session_id;
    notify.to_bytes()
}

/// Reads one message. Takes ownership of the reader and returns it, so that the future borrows
/// nothing.
async fn read_message_owned(mut reader: OwnedReadHalf) -> io::Result<(OwnedReadHalf, Vec<u8>)> {
    let message = read_message(&mut reader).await?;
    Ok((reader, message))
}

async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; HEADER_BYTES];
    stream.read_exact(&mut message).await?;
    let payload_len =
        usize::try_from(Header::from_bytes(&message)?.payload_length).unwrap_or(usize::MAX);
    if payload_len > PAYLOAD_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    message.resize(HEADER_BYTES + payload_len, 0);
    stream
        .read_exact(message.get_mut(HEADER_BYTES..).unwrap_or_default())
        .await?;
    Ok(message)
}

/// Handles the requests of `snmpd`, and sends it alarms as traps. The worker's state is the set of
/// alarms already reported. The set starts empty, so a trap is also sent for each alarm that is
/// active at startup.
impl Worker<BTreeSet<AlarmKey>> for SnmpAgent {
    const NAME: &str = "snmp";
    const STOP: Stop = Stop::Cancel;

    async fn work(self: &Arc<Self>, reported_alarms: &mut BTreeSet<AlarmKey>) -> Wake {
        let mut settings = self.configuration.watch();
        let master_socket = settings.borrow_and_update().snmp_socket.clone();
        *self.snmp_failure.0.lock() = None;
        let Some(socket_path) = &master_socket else {
            return Wake::SettingsChange;
        };

        let serve = async {
            loop {
                let failure = self.run_session(socket_path, reported_alarms).await.err();
                let failure_text =
                    failure.map(|source| SnmpdError::new(socket_path, source).to_string());
                if let Some(failure_text) = &failure_text {
                    worker::record_error(failure_text);
                }
                let previous_failure =
                    std::mem::replace(&mut *self.snmp_failure.0.lock(), failure_text.clone());
                if previous_failure != failure_text {
                    tracing::warn!(why = failure_text, "snmpd is not reached");
                }
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
        };
        tokio::select! {
            () = serve => {}
            _changed = async { settings.wait_for(|new_settings| new_settings.snmp_socket != master_socket).await.is_ok() } => {}
        }
        Wake::Now
    }
}

#[cfg(test)]
mod tests {
    use agentx::encodings::{SearchRange, Value};
    use agentx::pdu::Type;

    use super::{ObjectTree, from_agentx_id, gauge, resolve_ranges, to_agentx_id};

    #[test]
    fn get_next_visits_every_oid_of_a_range_in_order() {
        let tree = ObjectTree::from([
            (vec![1, 3, 2], gauge(1)),
            (vec![1, 3, 10], gauge(2)),
            (vec![1, 4], gauge(3)),
        ]);
        let end = to_agentx_id(&[1, 4]).unwrap();
        let mut cursor = to_agentx_id(&[1, 3]).unwrap();
        let mut visited_oids = Vec::new();
        loop {
            let [next] = resolve_ranges(
                &tree,
                &Type::GetNext,
                &[SearchRange::new(cursor, end.clone())],
            )
            .try_into()
            .unwrap();
            if next.data == Value::EndOfMibView {
                break;
            }
            visited_oids.push(from_agentx_id(&next.name));
            cursor = next.name;
        }
        assert_eq!(visited_oids, [vec![1, 3, 2], vec![1, 3, 10]]);
        let get = |name: &[u32]| {
            resolve_ranges(
                &tree,
                &Type::Get,
                &[SearchRange::new(
                    to_agentx_id(name).unwrap(),
                    to_agentx_id(&[]).unwrap_or_default(),
                )],
            )
        };
        assert_eq!(
            (get(&[1, 4])[0].data.clone(), get(&[1, 5])[0].data.clone()),
            (gauge(3), Value::NoSuchInstance)
        );
    }
}
