//! Tracks the running calls into the app's JavaScript, with their timers and nested requests. The
//! calls come from the parent process, the node. A nested request is one that the app sends during
//! a call.
//!
//! JavaScript runs in turns. A turn handles one message or timer, and then all pending promise
//! callbacks. A turn's CPU time is charged to the call that caused it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::link::OutputBuffer;
use crate::wire::{
    self, CALL_CPU_MAX, CALL_TIMEOUT, Cause, Content, JOB_CPU_MAX, TEXT_BYTES_MAX, ThrownError,
    ToNode,
};
use crate::{sandbox, signals};

/// The engine's timeout for jobs (calls that do background work). It is longer than any job may
/// run, because the node enforces the real timeout.
const JOB_TIMEOUT: Duration = Duration::from_secs(400 * 24 * 3600);
/// The watchdog that ends a stuck process is re-armed only after this much CPU time, because
/// re-arming costs a system call. A process that runs jobs re-arms it on every turn.
const WATCHDOG_REARM_CPU: Duration = Duration::from_millis(50);
/// Once a turn has used this much CPU time, buffered responses are flushed so that the turn does
/// not delay them.
const FLUSH_THRESHOLD_CPU: Duration = Duration::from_millis(1);
/// A wait of this length for a reply or for the CPU counts as a stall. If a call times out after a
/// stall, the app is not blamed.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// The most log lines and unhandled errors that one call may send, so that a loop cannot flood the
/// node.
const LOG_MESSAGES_MAX: u32 = 200;

/// A value that JavaScript has thrown.
#[derive(Default)]
pub(crate) struct Exception {
    pub(crate) thrown: ThrownError,
    /// The HTTP status of the nested request that caused the exception, if the failure is not the
    /// current call's fault: a transient error, or an exception in another method of the app.
    pub(crate) upstream_status: Option<u16>,
}

#[derive(Default)]
pub(crate) struct Call {
    pub(crate) id: u64,
    /// Identifies the device that made the call, if any.
    pub(crate) sender_id: Option<u64>,
    /// When the call times out, as a reading of the monotonic clock.
    deadline: Duration,
    cpu_time: Cell<Duration>,
    log_message_count: Cell<u32>,
    /// The last error that the call passed to `console.error`.
    logged_error: RefCell<Option<Exception>>,
    /// Whether the call's code must never run again. A call is stopped if it is cancelled or
    /// exceeds the CPU or memory limit. Exceeding a limit also stops the same device's other calls.
    is_stopped: Cell<bool>,
}

/// A nested request that awaits its reply.
struct PendingRequest {
    call: Rc<Call>,
    sent_at: Duration,
    /// True if the request is for Ringfort itself, which usually replies at once. False for an
    /// external server.
    is_internal: bool,
}

#[derive(Default)]
pub(crate) struct Calls {
    pub(crate) output: OutputBuffer,
    /// Whether this process runs background jobs, which have their own CPU and time limits.
    pub(crate) runs_jobs: bool,
    /// Set by the allocator when the heap exceeds its limit.
    pub(crate) heap_overflowed: Rc<Cell<bool>>,
    open_calls: BTreeMap<u64, Rc<Call>>,
    pending_requests: BTreeMap<u64, PendingRequest>,
    /// When the last stall happened. A stall is a delay that is not the app's fault: a nested
    /// request got a slow reply or status 503 or 504, or a turn waited long behind other devices'
    /// calls.
    last_stall_at: Option<Duration>,
    /// The process has exceeded a limit, and starts no more calls.
    is_draining: bool,
    /// Pending timers, keyed by their firing time in microseconds. That key is also the timer's id.
    timers: BTreeMap<u64, Rc<Call>>,
    /// The call whose turn is running, or ran last.
    current_call: Rc<Call>,
    /// The thread's CPU time at the end of the previous turn. The current turn is charged from this
    /// point.
    turn_start_cpu: Duration,
    /// Whether the current turn passes a transient error (status 429, 503, 504 or 507) to the app,
    /// as the reply to a nested request.
    is_delivering_transient_error: bool,
    /// The thread's CPU time when the watchdog was last armed.
    watchdog_armed_cpu: Option<Duration>,
    /// The limit that the current turn has exceeded, if any. The error's stack trace shows where.
    limit_violation: Option<(Cause, ThrownError)>,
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

    pub(crate) fn cancel(&mut self, call_id: u64) {
        if let Some(cancelled_call) = self.open_calls.remove(&call_id) {
            cancelled_call.is_stopped.set(true);
            self.output.send(&ToNode::Refused {
                call: call_id,
                status: 504,
            });
        }
    }

    /// Registers a new call. If the process is draining, returns `None` and reports to the node
    /// that the call was not started.
    pub(crate) fn open_call(&mut self, call_id: u64, sender_id: Option<u64>) -> Option<Rc<Call>> {
        if self.is_draining {
            self.output.send(&ToNode::NotStarted { call: call_id });
            return None;
        }

        let call = Rc::new(Call {
            id: call_id,
            sender_id,
            deadline: now() + self.time_limit(),
            ..Call::default()
        });
        self.open_calls.insert(call_id, Rc::clone(&call));
        Some(call)
    }

    pub(crate) fn begin_turn(&mut self, call: Rc<Call>) {
        signals::RUNNING_CALL_ID.store(call.id, Ordering::Relaxed);

        // A job's CPU limit applies to each run between two awaits, so reset the job's CPU time at
        // the start of each turn.
        if self.runs_jobs && self.open_calls.contains_key(&call.id) {
            call.cpu_time.take();
        }
        self.current_call = call;

        if self.runs_jobs
            || self
                .watchdog_armed_cpu
                .is_none_or(|armed_at| self.turn_start_cpu - armed_at >= WATCHDOG_REARM_CPU)
        {
            self.watchdog_armed_cpu = Some(self.turn_start_cpu);
            sandbox::arm_cpu_watchdog(self.cpu_limit() * 3 / 2);
        }
    }

    /// Returns whether the running JavaScript must stop. QuickJS calls this every few thousand
    /// instructions.
    pub(crate) fn must_interrupt(&mut self) -> bool {
        let turn_cpu = read_clock(ClockId::ThreadCPUTime) - self.turn_start_cpu;
        if turn_cpu >= FLUSH_THRESHOLD_CPU {
            // Ignoring an error is safe: a broken socket also fails the next read, which ends the
            // process.
            let _best_effort = self.output.flush();
        }

        if self.current_call.cpu_time.get() + turn_cpu >= self.cpu_limit()
            && !self.current_call.is_stopped()
        {
            self.limit_violation
                .get_or_insert((Cause::OutOfCpu, ThrownError::default()));
        }
        self.check_limits().is_some()
    }

    /// Returns the error for the limit that the current turn has exceeded, if any. First records a
    /// pending heap overflow as such a violation.
    fn check_limits(&mut self) -> Option<&mut ThrownError> {
        if self.heap_overflowed.take() {
            self.limit_violation
                .get_or_insert((Cause::OutOfMemory, ThrownError::default()));
        }
        self.limit_violation.as_mut().map(|(_, thrown)| thrown)
    }

    /// Ends the current turn and returns its CPU time. If the turn exceeded a limit, its call fails
    /// and the process starts draining.
    pub(crate) fn end_turn(&mut self) -> Duration {
        let start_cpu =
            std::mem::replace(&mut self.turn_start_cpu, read_clock(ClockId::ThreadCPUTime));
        self.current_call
            .cpu_time
            .update(|cpu| cpu + (self.turn_start_cpu - start_cpu));
        self.is_delivering_transient_error = false;

        self.check_limits();
        if let Some((cause, thrown)) = self.limit_violation.take() {
            self.current_call.is_stopped.set(true);
            self.open_calls.remove(&self.current_call.id);
            self.output.send(&ToNode::Failed {
                call: self.current_call.id,
                cause,
                thrown,
            });
            self.is_draining = true;

            // Stop the device's other calls too, because each of them could stall the process
            // again.
            let sender_id = self.current_call.sender_id;
            for (call_id, same_device_call) in self.open_calls.extract_if(.., |_, other| {
                sender_id.is_some() && other.sender_id == sender_id
            }) {
                same_device_call.is_stopped.set(true);
                self.output.send(&ToNode::Refused {
                    call: call_id,
                    status: 429,
                });
            }
        }
        self.turn_start_cpu - start_cpu
    }

    /// Returns whether the current turn has exceeded a limit. If so, `exception` is only a symptom
    /// and must not be reported. `end_turn` reports the exceeded limit, with the exception's stack
    /// trace.
    fn attribute_to_exceeded_limit(&mut self, exception: &Exception) -> bool {
        let Some(limit_error) = self.check_limits() else {
            return false;
        };
        if limit_error.stack.is_empty() {
            limit_error.stack.clone_from(&exception.thrown.stack);
        }
        true
    }

    pub(crate) fn respond(&mut self, call_id: u64, status: u16, content: Content<'_>) {
        let Some(call) = self.open_calls.remove(&call_id) else {
            return;
        };

        if status == 500 {
            self.report_if_caused_by_other_call(call_id);
            let logged_error = call.logged_error.take().unwrap_or_default();
            if let Some(status) = logged_error.upstream_status {
                return self.output.send(&ToNode::Refused {
                    call: call_id,
                    status,
                });
            }
            if !self.attribute_to_exceeded_limit(&logged_error) {
                self.output.send(&ToNode::Failed {
                    call: call_id,
                    cause: Cause::Status500,
                    thrown: logged_error.thrown,
                });
            }
        }

        self.output.send(&ToNode::Responded {
            call: call_id,
            status,
            content,
        });
    }

    pub(crate) fn fail(&mut self, call_id: u64, exception: Exception) {
        // If the call has exceeded a limit, `end_turn` reports that instead.
        if call_id == self.current_call.id && self.attribute_to_exceeded_limit(&exception) {
            return;
        }
        if self.open_calls.remove(&call_id).is_none() {
            return;
        }

        self.report_if_caused_by_other_call(call_id);
        self.output.send(&match exception.upstream_status {
            Some(status) => ToNode::Refused {
                call: call_id,
                status,
            },
            None => ToNode::Failed {
                call: call_id,
                cause: Cause::Threw,
                thrown: exception.thrown,
            },
        });
    }

    /// Tells the node if another call's error probably caused the failure of `call_id`. That is
    /// assumed if the current turn delivers a transient error to a different call, because the two
    /// calls then probably await the same promise.
    fn report_if_caused_by_other_call(&mut self, call_id: u64) {
        if self.is_delivering_transient_error && call_id != self.current_call.id {
            self.output.send(&ToNode::SharedFailure {
                call: call_id,
                origin_call: self.current_call.id,
            });
        }
    }

    pub(crate) fn report_unhandled(&mut self, exception: Exception) {
        if !self.attribute_to_exceeded_limit(&exception) && exception.upstream_status.is_none() {
            self.send_within_log_limit(&ToNode::Failed {
                call: self.current_call.id,
                cause: Cause::Unhandled,
                thrown: exception.thrown,
            });
        }
    }

    pub(crate) fn record_logged_error(&self, exception: Exception) {
        self.current_call.logged_error.replace(Some(exception));
    }

    pub(crate) fn log(&mut self, level: &str, parts: &[String]) {
        // Each part also counts one byte for a separator.
        let mut remaining_bytes = TEXT_BYTES_MAX;
        let mut truncated_parts = Vec::new();
        for part in parts {
            if remaining_bytes == 0 {
                break;
            }
            let truncated_part = wire::truncate(part, remaining_bytes - 1);
            remaining_bytes -= truncated_part.len() + 1;
            truncated_parts.push(truncated_part);
        }

        self.send_within_log_limit(&ToNode::Log {
            level,
            parts: truncated_parts,
        });
    }

    fn send_within_log_limit(&mut self, message: &ToNode<'_>) {
        self.current_call
            .log_message_count
            .update(|log_message_count| log_message_count.saturating_add(1));
        match self.current_call.log_message_count.get() {
            ..LOG_MESSAGES_MAX => self.output.send(message),
            LOG_MESSAGES_MAX => self.output.send(&ToNode::Log {
                level: "warn",
                parts: vec!["this call logs too much; the rest is dropped"],
            }),
            _ => {}
        }
    }

    /// Sends a nested request on behalf of a call. If the call has already ended, sends nothing and
    /// returns false, because the request could no longer be counted against the calling device's
    /// limits.
    pub(crate) fn send_request(
        &mut self,
        request_id: u64,
        call_id: u64,
        (method, path): (&str, &str),
        content: Content<'_>,
    ) -> bool {
        let Some(call) = self.open_calls.get(&call_id) else {
            return false;
        };

        self.pending_requests.insert(
            request_id,
            PendingRequest {
                call: Rc::clone(call),
                sent_at: now(),
                is_internal: path.starts_with('/'),
            },
        );
        self.output.send(&ToNode::Request {
            request: request_id,
            call: call_id,
            method,
            path,
            content,
        });
        true
    }

    pub(crate) fn sender_of(&self, call_id: u64) -> Option<u64> {
        self.open_calls.get(&call_id)?.sender_id
    }

    pub(crate) fn call_of_request(&self, request_id: u64) -> Option<&Call> {
        Some(&self.pending_requests.get(&request_id)?.call)
    }

    /// Returns the sender id of each call that awaits a reply from Ringfort itself. Those calls
    /// will soon run again, unlike calls that wait for an external server or a timer.
    pub(crate) fn senders_awaiting_ringfort(&self) -> impl Iterator<Item = Option<u64>> {
        self.pending_requests
            .values()
            .filter(|request| request.is_internal)
            .map(|request| request.call.sender_id)
    }

    /// Records a stall if a turn was queued too long behind other devices' calls.
    pub(crate) fn record_stall_if_long(&mut self, wait_time: Duration) {
        if wait_time >= STALL_THRESHOLD {
            self.last_stall_at = Some(now());
        }
    }

    /// Removes a nested request whose reply has arrived, and returns its call. A reply that was
    /// slow, or has status 503 or 504, counts as a stall.
    pub(crate) fn take_request(&mut self, request_id: u64, status: u16) -> Option<Rc<Call>> {
        let PendingRequest { call, sent_at, .. } = self.pending_requests.remove(&request_id)?;
        let now = now();
        self.is_delivering_transient_error = matches!(status, 429 | 503 | 504 | 507);
        if matches!(status, 503 | 504) || now - sent_at >= STALL_THRESHOLD {
            self.last_stall_at = Some(now);
        }
        Some(call)
    }

    /// Schedules a timer and returns its id. Returns `None`, and schedules nothing, if the delay is
    /// at least a call's timeout.
    pub(crate) fn set_timer(&mut self, delay: Duration) -> Option<u64> {
        let now = now();
        if delay >= self.time_limit() {
            return None;
        }

        let fires_at = now + delay;
        let id = (u64::try_from(fires_at.as_micros()).ok()?..)
            .find(|id| !self.timers.contains_key(id))?;

        // If the current call's deadline has passed, give the timer to the oldest open call. A
        // promise chain that several calls share, such as a lock, can outlive the call that started
        // it.
        let adopting_call = if self.current_call.deadline <= now {
            self.open_calls.values().next()
        } else {
            None
        };
        self.timers
            .insert(id, Rc::clone(adopting_call.unwrap_or(&self.current_call)));
        Some(id)
    }

    pub(crate) fn clear_timer(&mut self, timer_id: u64) {
        self.timers.remove(&timer_id);
    }

    /// Fails the calls that have timed out, and takes the timers that are due. `has_deferred_turns`
    /// returns whether a sender has turns that wait behind other devices' calls.
    pub(crate) fn expire_calls_and_take_timers(
        &mut self,
        has_deferred_turns: impl Fn(Option<u64>) -> bool,
    ) -> Vec<(u64, Rc<Call>)> {
        let now = now();
        for (call_id, overdue_call) in self
            .open_calls
            .extract_if(.., |_, call| call.deadline <= now)
        {
            // Do not blame the app for the timeout if something else delayed the call: a pause of
            // this process, other devices' calls, or a slow reply.
            let was_delayed = now - overdue_call.deadline >= STALL_THRESHOLD
                || has_deferred_turns(overdue_call.sender_id)
                || self
                    .last_stall_at
                    .is_some_and(|stalled_at| stalled_at + CALL_TIMEOUT >= overdue_call.deadline)
                || self
                    .pending_requests
                    .values()
                    .any(|request| now - request.sent_at >= STALL_THRESHOLD);
            self.is_draining |= !was_delayed;

            let message = if was_delayed {
                ToNode::Refused {
                    call: call_id,
                    status: 504,
                }
            } else {
                ToNode::Failed {
                    call: call_id,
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
    pub(crate) fn time_to_next_deadline(&self) -> Option<Duration> {
        let next_timer_at = self
            .timers
            .keys()
            .next()
            .map(|id| Duration::from_micros(*id));
        let deadline = self.open_calls.values().map(|call| call.deadline).min();
        next_timer_at
            .into_iter()
            .chain(deadline)
            .min()
            .map(|event_at| event_at.saturating_sub(now()))
    }
}
