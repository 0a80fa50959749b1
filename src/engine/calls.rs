//! Tracks the open calls with their timers and nested requests (those that the app makes during a
//! call). JavaScript runs in turns: one message or timer, and all promise jobs that follow. A
//! turn's processor time counts for the call that caused it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::link::Output;
use crate::wire::{
    self, CALL_CPU_MAX, CALL_TIMEOUT, Cause, Content, JOB_CPU_MAX, TEXT_BYTES_MAX, ThrownError,
    ToNode,
};
use crate::{sandbox, signals};

/// The engine's timeout for jobs. It exceeds the limit of any task, because the node times jobs out
/// itself.
const JOB_TIMEOUT: Duration = Duration::from_secs(400 * 24 * 3600);
/// How much CPU time passes before the watchdog timer for a stuck process is reset. A reset is a
/// system call, so not every turn does it.
const REARM_AFTER_CPU: Duration = Duration::from_millis(50);
/// Once a turn has used this much CPU time, buffered responses are flushed so that it does not
/// delay them.
const FLUSH_AFTER_CPU: Duration = Duration::from_millis(1);
/// A wait this long for the store or the CPU counts as a stall. A timeout after a stall is not
/// blamed on the app.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// The most log lines and unhandled errors that one call may send, so that a loop cannot flood the
/// node.
const LOG_MESSAGES_MAX: u32 = 200;

/// A value that JavaScript has thrown.
#[derive(Default)]
pub(crate) struct Exception {
    pub(crate) thrown: ThrownError,
    /// The HTTP status, if the exception comes from a nested request and is not this call's fault:
    /// a transient error, or the failure of a method that it called.
    pub(crate) excused_status: Option<u16>,
}

#[derive(Default)]
pub(crate) struct Call {
    pub(crate) number: u64,
    pub(crate) sender: Option<u64>,
    deadline: Duration,
    cpu: Cell<Duration>,
    log_messages: Cell<u32>,
    /// The last error that the call passed to `console.error`.
    logged_error: RefCell<Option<Exception>>,
    /// The call was cancelled, or it or another call of its device exceeded a limit. None of its
    /// code may run again.
    is_stopped: Cell<bool>,
}

/// A nested request that awaits its reply.
struct PendingRequest {
    call: Rc<Call>,
    sent_at: Duration,
    /// The request goes to Ringfort itself, which usually replies at once, and not to an external
    /// server.
    is_internal: bool,
}

#[derive(Default)]
pub(crate) struct Calls {
    pub(crate) output: Output,
    pub(crate) runs_jobs: bool,
    /// Set by the allocator when the heap exceeds its limit.
    pub(crate) overflowed: Rc<Cell<bool>>,
    open: BTreeMap<u64, Rc<Call>>,
    requests: BTreeMap<u64, PendingRequest>,
    /// When the store was last slow or unavailable, or a turn was last queued for long behind other
    /// devices' calls.
    last_stall: Option<Duration>,
    /// The process has exceeded a limit, and starts no more calls.
    is_draining: bool,
    /// Pending timers, keyed by the microsecond at which they are due. That key is also the timer's
    /// id.
    timers: BTreeMap<u64, Rc<Call>>,
    /// The call whose turn is running, or ran last.
    current: Rc<Call>,
    /// The thread's CPU time at the end of the previous turn, from which the current turn is
    /// charged.
    turn_start_cpu: Duration,
    /// The current turn handles a transient error response.
    follows_error: bool,
    /// The thread's CPU time when the watchdog timer was last reset.
    watchdog_armed_at: Option<Duration>,
    /// The limit that the current turn has exceeded, with the exception whose stack shows where.
    exceeded: Option<(Cause, ThrownError)>,
}

fn read_clock(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

pub(crate) fn now() -> Duration {
    read_clock(ClockId::Monotonic)
}

impl Call {
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }
}

impl Calls {
    fn cpu_limit(&self) -> Duration {
        if self.runs_jobs {
            JOB_CPU_MAX
        } else {
            CALL_CPU_MAX
        }
    }

    fn time_limit(&self) -> Duration {
        if self.runs_jobs {
            JOB_TIMEOUT
        } else {
            CALL_TIMEOUT
        }
    }

    pub(crate) fn cancel(&mut self, call: u64) {
        if let Some(open) = self.open.remove(&call) {
            open.is_stopped.set(true);
            self.output.send(&ToNode::Refused { call, status: 504 });
        }
    }

    /// Registers a new call. A draining process hands the call back to the node instead, and
    /// returns `None`.
    pub(crate) fn open(&mut self, number: u64, sender: Option<u64>) -> Option<Rc<Call>> {
        if self.is_draining {
            self.output.send(&ToNode::Returned { call: number });
            return None;
        }

        let call = Rc::new(Call {
            number,
            sender,
            deadline: now() + self.time_limit(),
            ..Call::default()
        });
        self.open.insert(number, Rc::clone(&call));
        Some(call)
    }

    pub(crate) fn begin_turn(&mut self, call: Rc<Call>) {
        signals::RUNNING_CALL.store(call.number, Ordering::Relaxed);

        // A job's CPU limit applies between two awaits, so each of its turns starts from zero.
        if self.runs_jobs && self.open.contains_key(&call.number) {
            call.cpu.take();
        }
        self.current = call;

        if self.runs_jobs
            || self
                .watchdog_armed_at
                .is_none_or(|armed_at| self.turn_start_cpu - armed_at >= REARM_AFTER_CPU)
        {
            self.watchdog_armed_at = Some(self.turn_start_cpu);
            sandbox::arm_cpu_watchdog(self.cpu_limit() * 3 / 2);
        }
    }

    /// The interrupt handler, which QuickJS calls every few thousand instructions.
    pub(crate) fn must_interrupt(&mut self) -> bool {
        let used = read_clock(ClockId::ThreadCPUTime) - self.turn_start_cpu;
        if used >= FLUSH_AFTER_CPU {
            // A broken socket also fails the next read, which ends the process.
            let _best_effort = self.output.flush();
        }

        if self.current.cpu.get() + used >= self.cpu_limit() && !self.current.is_stopped() {
            self.exceeded
                .get_or_insert((Cause::OutOfCpu, ThrownError::default()));
        }
        self.exceeded_limit().is_some()
    }

    /// Checks for a heap overflow. If the current turn has exceeded any limit, returns the
    /// exception to report for it.
    fn exceeded_limit(&mut self) -> Option<&mut ThrownError> {
        if self.overflowed.take() {
            self.exceeded
                .get_or_insert((Cause::OutOfMemory, ThrownError::default()));
        }
        self.exceeded.as_mut().map(|(_, thrown)| thrown)
    }

    /// Ends the current turn and returns its CPU time. If it exceeded a limit, its call fails and
    /// the process starts draining.
    pub(crate) fn end_turn(&mut self) -> Duration {
        let start_cpu =
            std::mem::replace(&mut self.turn_start_cpu, read_clock(ClockId::ThreadCPUTime));
        self.current
            .cpu
            .update(|cpu| cpu + (self.turn_start_cpu - start_cpu));
        self.follows_error = false;

        self.exceeded_limit();
        if let Some((cause, thrown)) = self.exceeded.take() {
            self.current.is_stopped.set(true);
            self.open.remove(&self.current.number);
            self.output.send(&ToNode::Failed {
                call: self.current.number,
                cause,
                thrown,
            });
            self.is_draining = true;

            // Stop the device's other calls too, because each of them could stall the process
            // again.
            let sender = self.current.sender;
            for (call, sibling) in self
                .open
                .extract_if(.., |_, other| sender.is_some() && other.sender == sender)
            {
                sibling.is_stopped.set(true);
                self.output.send(&ToNode::Refused { call, status: 429 });
            }
        }
        self.turn_start_cpu - start_cpu
    }

    /// Returns whether the current turn has exceeded a limit. If so, the exception is only a
    /// symptom, and just its stack is kept.
    fn attribute_to_exceeded_limit(&mut self, exception: &Exception) -> bool {
        let Some(reported) = self.exceeded_limit() else {
            return false;
        };
        if reported.stack.is_empty() {
            reported.stack.clone_from(&exception.thrown.stack);
        }
        true
    }

    pub(crate) fn respond(&mut self, number: u64, status: u16, content: Content<'_>) {
        let Some(call) = self.open.remove(&number) else {
            return;
        };

        if status == 500 {
            self.report_if_caused_by_other_call(number);
            let logged = call.logged_error.take().unwrap_or_default();
            if let Some(status) = logged.excused_status {
                return self.output.send(&ToNode::Refused {
                    call: number,
                    status,
                });
            }
            if !self.attribute_to_exceeded_limit(&logged) {
                self.output.send(&ToNode::Failed {
                    call: number,
                    cause: Cause::Status500,
                    thrown: logged.thrown,
                });
            }
        }

        self.output.send(&ToNode::Responded {
            call: number,
            status,
            content,
        });
    }

    pub(crate) fn fail(&mut self, call: u64, exception: Exception) {
        // If the call has exceeded a limit, `end_turn` reports that instead.
        if call == self.current.number && self.attribute_to_exceeded_limit(&exception) {
            return;
        }
        if self.open.remove(&call).is_none() {
            return;
        }

        self.report_if_caused_by_other_call(call);
        self.output.send(&match exception.excused_status {
            Some(status) => ToNode::Refused { call, status },
            None => ToNode::Failed {
                call,
                cause: Cause::Threw,
                thrown: exception.thrown,
            },
        });
    }

    /// Informs the node if `call` fails during a turn that delivers a transient error to another
    /// call. The two calls probably await the same promise.
    fn report_if_caused_by_other_call(&mut self, call: u64) {
        if self.follows_error && call != self.current.number {
            self.output.send(&ToNode::SharesError {
                call,
                of: self.current.number,
            });
        }
    }

    pub(crate) fn report_unhandled(&mut self, exception: Exception) {
        if !self.attribute_to_exceeded_limit(&exception) && exception.excused_status.is_none() {
            self.send_within_log_limit(&ToNode::Failed {
                call: self.current.number,
                cause: Cause::Unhandled,
                thrown: exception.thrown,
            });
        }
    }

    pub(crate) fn record_logged_error(&self, exception: Exception) {
        self.current.logged_error.replace(Some(exception));
    }

    pub(crate) fn log(&mut self, level: &str, parts: &[String]) {
        // Each part also counts one byte for a separator.
        let mut remaining_bytes = TEXT_BYTES_MAX;
        let mut kept_parts = Vec::new();
        for part in parts {
            if remaining_bytes == 0 {
                break;
            }
            let kept = wire::truncate(part, remaining_bytes - 1);
            remaining_bytes -= kept.len() + 1;
            kept_parts.push(kept);
        }

        self.send_within_log_limit(&ToNode::Log {
            level,
            parts: kept_parts,
        });
    }

    fn send_within_log_limit(&mut self, message: &ToNode<'_>) {
        self.current
            .log_messages
            .update(|log_messages| log_messages.saturating_add(1));
        match self.current.log_messages.get() {
            ..LOG_MESSAGES_MAX => self.output.send(message),
            LOG_MESSAGES_MAX => self.output.send(&ToNode::Log {
                level: "warn",
                parts: vec!["this call logs too much; the rest is dropped"],
            }),
            _ => {}
        }
    }

    /// Sends a nested request. Returns false if the call has already ended, because the request
    /// would then escape its device's limits.
    pub(crate) fn send_request(
        &mut self,
        request: u64,
        number: u64,
        (method, path): (&str, &str),
        content: Content<'_>,
    ) -> bool {
        let Some(call) = self.open.get(&number) else {
            return false;
        };

        self.requests.insert(
            request,
            PendingRequest {
                call: Rc::clone(call),
                sent_at: now(),
                is_internal: path.starts_with('/'),
            },
        );
        self.output.send(&ToNode::Request {
            request,
            call: number,
            method,
            path,
            content,
        });
        true
    }

    pub(crate) fn sender_of(&self, call: u64) -> Option<u64> {
        self.open.get(&call)?.sender
    }

    pub(crate) fn call_of_request(&self, request: u64) -> Option<&Call> {
        Some(&self.requests.get(&request)?.call)
    }

    /// Returns the senders of the calls that wait for Ringfort, and so will soon run again. Other
    /// calls wait for an external server or a timer.
    pub(crate) fn active_senders(&self) -> impl Iterator<Item = Option<u64>> {
        self.requests
            .values()
            .filter(|request| request.is_internal)
            .map(|request| request.call.sender)
    }

    /// Records a stall if a turn was queued too long behind other devices' calls.
    pub(crate) fn record_stall_if_long(&mut self, waited: Duration) {
        if waited >= STALL_THRESHOLD {
            self.last_stall = Some(now());
        }
    }

    /// Removes a nested request whose reply has arrived, and returns its call. A slow, 503 or 504
    /// reply counts as a stall.
    pub(crate) fn take_request(&mut self, request: u64, status: u16) -> Option<Rc<Call>> {
        let PendingRequest { call, sent_at, .. } = self.requests.remove(&request)?;
        let now = now();
        self.follows_error = matches!(status, 429 | 503 | 504 | 507);
        if matches!(status, 503 | 504) || now - sent_at >= STALL_THRESHOLD {
            self.last_stall = Some(now);
        }
        Some(call)
    }

    /// Schedules a timer and returns its id. Returns `None` if the delay reaches a call's timeout;
    /// such a timer never fires.
    pub(crate) fn set_timer(&mut self, after: Duration) -> Option<u64> {
        let now = now();
        if after >= self.time_limit() {
            return None;
        }

        let due = now + after;
        let id =
            (u64::try_from(due.as_micros()).ok()?..).find(|id| !self.timers.contains_key(id))?;

        // A promise chain that calls share, such as a lock, can outlive the call that started it.
        // After that call's deadline, the oldest open call owns the timer.
        let new_owner = if self.current.deadline <= now {
            self.open.values().next()
        } else {
            None
        };
        self.timers
            .insert(id, Rc::clone(new_owner.unwrap_or(&self.current)));
        Some(id)
    }

    pub(crate) fn clear_timer(&mut self, id: u64) {
        self.timers.remove(&id);
    }

    /// Fails the calls that have timed out, and returns the timers that are due.
    /// `has_deferred_turns` checks whether a sender has turns in the backlog.
    pub(crate) fn take_due(
        &mut self,
        has_deferred_turns: impl Fn(Option<u64>) -> bool,
    ) -> Vec<(u64, Rc<Call>)> {
        let now = now();
        for (call, overdue) in self.open.extract_if(.., |_, call| call.deadline <= now) {
            // The app is not blamed if this process, the backlog or a slow reply has delayed the
            // call.
            let is_excused = now - overdue.deadline >= STALL_THRESHOLD
                || has_deferred_turns(overdue.sender)
                || self
                    .last_stall
                    .is_some_and(|at| at + CALL_TIMEOUT >= overdue.deadline)
                || self
                    .requests
                    .values()
                    .any(|request| now - request.sent_at >= STALL_THRESHOLD);
            self.is_draining |= !is_excused;

            let message = if is_excused {
                ToNode::Refused { call, status: 504 }
            } else {
                ToNode::Failed {
                    call,
                    cause: Cause::OutOfTime,
                    thrown: ThrownError::default(),
                }
            };
            self.output.send(&message);
        }

        let mut due_timers = Vec::new();
        while let Some(timer) = self.timers.first_entry()
            && Duration::from_micros(*timer.key()) <= now
        {
            due_timers.push(timer.remove_entry());
        }
        due_timers
    }

    /// Returns the time until the next timer or call deadline.
    pub(crate) fn next_due_in(&self) -> Option<Duration> {
        let timer = self
            .timers
            .keys()
            .next()
            .map(|id| Duration::from_micros(*id));
        let deadline = self.open.values().map(|call| call.deadline).min();
        timer
            .into_iter()
            .chain(deadline)
            .min()
            .map(|due| due.saturating_sub(now()))
    }
}
