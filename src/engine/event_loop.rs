//! The event loop of the JavaScript engine process. It loads the prelude (the built-in JavaScript
//! runtime) and the app. It then passes expired timers, and messages from the parent process (the
//! node), to the functions that `prelude/host.js` exports.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use rquickjs::function::Args;
use rquickjs::{
    Context, Ctx, Function, IntoJs, Module, Object, Result, Runtime, TypedArray, Value,
};

use crate::backlog::{Backlog, TurnOrigin};
use crate::calls::{Call, Calls, now};
use crate::heap::{GcTrigger, Heap};
use crate::wire::{self, ToEngine};
use crate::{link, natives};

/// The JavaScript modules that are loaded before the app. Each module is listed after the modules
/// that it imports.
pub const PRELUDE: [(&str, &str); 31] = [
    ("native.js", include_str!("prelude/native.js")),
    ("builtins.js", include_str!("prelude/builtins.js")),
    ("missing.js", include_str!("prelude/missing.js")),
    ("text.js", include_str!("prelude/text.js")),
    ("timers.js", include_str!("prelude/timers.js")),
    ("events.js", include_str!("prelude/events.js")),
    ("date.js", include_str!("prelude/date.js")),
    ("locale-tables.js", include_str!("prelude/locale-tables.js")),
    ("locales.js", include_str!("prelude/locales.js")),
    ("date-format.js", include_str!("prelude/date-format.js")),
    ("number-format.js", include_str!("prelude/number-format.js")),
    ("intl.js", include_str!("prelude/intl.js")),
    ("url.js", include_str!("prelude/url.js")),
    ("headers.js", include_str!("prelude/headers.js")),
    ("stream.js", include_str!("prelude/stream.js")),
    ("blob.js", include_str!("prelude/blob.js")),
    ("form.js", include_str!("prelude/form.js")),
    ("body.js", include_str!("prelude/body.js")),
    ("request.js", include_str!("prelude/request.js")),
    ("response.js", include_str!("prelude/response.js")),
    ("keys.js", include_str!("prelude/keys.js")),
    ("crypto.js", include_str!("prelude/crypto.js")),
    ("clone.js", include_str!("prelude/clone.js")),
    ("console.js", include_str!("prelude/console.js")),
    ("lanes.js", include_str!("prelude/lanes.js")),
    ("served.js", include_str!("prelude/served.js")),
    ("context.js", include_str!("prelude/context.js")),
    ("object.js", include_str!("prelude/object.js")),
    ("exports.js", include_str!("prelude/exports.js")),
    ("testing.js", include_str!("prelude/testing.js")),
    ("host.js", include_str!("prelude/host.js")),
];

/// The name of the global function through which QuickJS reports promise rejections to the prelude.
const REJECTION_HOOK_NAME: &str = "__ringfortRejection";
/// The process counts as idle if the node sends nothing for this long. Deferred work can then run
/// early without delaying other calls.
const IDLE_THRESHOLD: Duration = Duration::from_millis(1);

/// A turn (one uninterrupted run of JavaScript) that waits because its sender is paused. The sender
/// is the client device that made the call. It is paused after using too much CPU, so that other
/// devices' calls can run first.
enum DeferredTurn {
    /// An encoded message from the node.
    Frame(Vec<u8>),
    Timer(u64, Rc<Call>),
}

struct EventLoop<'js> {
    ctx: Ctx<'js>,
    calls: Rc<RefCell<Calls>>,
    /// The deferred turns, each with the time at which it was deferred.
    backlog: RefCell<Backlog<(Duration, DeferredTurn)>>,
    /// The exports of `host.js`.
    host_exports: Object<'js>,
    fetch_handler: Function<'js>,
}

pub(crate) fn run() -> io::Result<()> {
    let to_io_error = |error: rquickjs::Error| io::Error::other(error.to_string());
    let calls = Rc::new(RefCell::new(Calls::default()));
    let gc_trigger = GcTrigger::default();
    let heap = Heap::new(
        Rc::clone(&calls.borrow().heap_overflowed),
        gc_trigger.clone(),
    );
    let runtime = Runtime::new_with_alloc(heap).map_err(to_io_error)?;

    let interrupt_handler_calls = Rc::clone(&calls);
    runtime.set_interrupt_handler(Some(Box::new(move || {
        interrupt_handler_calls.borrow_mut().must_interrupt()
    })));
    runtime.set_host_promise_rejection_tracker(Some(Box::new(
        |ctx, promise, reason, is_handled| {
            let result = ctx
                .globals()
                .get::<_, Function>(REJECTION_HOOK_NAME)
                .and_then(|tracker| tracker.call::<_, ()>((promise, reason, is_handled)));
            if result.is_err() {
                ctx.catch();
            }
        },
    )));

    let context = Context::full(&runtime).map_err(to_io_error)?;
    context.with(|ctx| gc_trigger.attach(&ctx));
    let result = context.with(|ctx| match EventLoop::new(ctx.clone(), Rc::clone(&calls)) {
        Ok(event_loop) => event_loop.serve(),
        Err(error) => {
            let thrown = natives::exception_from_error(&ctx, error).thrown;
            let output = &mut calls.borrow_mut().output;
            output.send(&wire::ToNode::Failed {
                call: wire::LOAD_CALL_ID,
                cause: wire::Cause::Threw,
                thrown,
            });
            output.flush()
        }
    });

    // The process exits now, so freeing each JavaScript object would be wasted work.
    std::mem::forget(context);
    result
}

impl<'js> EventLoop<'js> {
    fn new(ctx: Ctx<'js>, calls: Rc<RefCell<Calls>>) -> Result<Self> {
        ctx.globals()
            .set("__ringfortNative", natives::create_bindings(&ctx, &calls)?)?;

        // `host.js` is the last module, so its exports remain in `host_exports`.
        let mut host_exports = ctx.globals();
        for (name, code) in PRELUDE {
            let (module, evaluation_promise) =
                Module::declare(ctx.clone(), format!("ringfort/{name}"), code)?.eval()?;
            evaluation_promise.finish::<()>()?;
            host_exports = module.namespace()?;
        }

        Ok(Self {
            ctx,
            calls,
            backlog: RefCell::new(Backlog::new()),
            fetch_handler: host_exports.get("fetch")?,
            host_exports,
        })
    }

    fn serve(&self) -> io::Result<()> {
        let mut input = Vec::new();
        loop {
            self.calls.borrow_mut().output.flush()?;
            let (timeout, is_uncontended) = self.next_wait();
            let input_len_before = input.len();
            if !link::receive(&mut input, timeout)? {
                return Ok(());
            }
            let is_idle = is_uncontended && input.len() == input_len_before;
            self.backlog.borrow_mut().begin_round();

            let mut rest = input.as_slice();
            while let Some(message) = wire::read_frame(&mut rest, usize::MAX)? {
                if !self.try_defer(self.origin_of(&message), || to_deferred_turn(&message)) {
                    self.handle_message(message);
                }
            }
            input.drain(..input.len() - rest.len());

            let due_timers = self
                .calls
                .borrow_mut()
                .expire_calls_and_take_timers(|sender| {
                    self.backlog.borrow().has_deferred_turns(sender)
                });
            for (timer_id, call) in due_timers {
                if !self.try_defer(origin_of(&call), || {
                    DeferredTurn::Timer(timer_id, Rc::clone(&call))
                }) {
                    self.fire_timer(timer_id, call);
                }
            }

            self.run_backlog(is_idle)?;
        }
    }

    /// Returns how long to wait for a message from the node, and `is_uncontended`. That flag is
    /// true if a deferred turn could run early without delaying another device.
    fn next_wait(&self) -> (Option<Duration>, bool) {
        let (calls, backlog) = (self.calls.borrow(), self.backlog.borrow());
        let Some(runnable_at) = backlog.next_runnable_at() else {
            return (calls.time_to_next_deadline(), false);
        };

        // A call that awaits a reply from the node will soon need the CPU, so it contends with the
        // deferred turns. It does not count if its own sender has deferred turns.
        let is_uncontended = calls
            .senders_awaiting_ringfort()
            .all(|sender| backlog.has_deferred_turns(sender));
        let remaining_pause = runnable_at.saturating_sub(now());
        let wait = if is_uncontended {
            remaining_pause.min(IDLE_THRESHOLD)
        } else {
            remaining_pause
        };
        (
            Some(
                calls
                    .time_to_next_deadline()
                    .map_or(wait, |time_to_deadline| time_to_deadline.min(wait)),
            ),
            is_uncontended,
        )
    }

    fn origin_of(&self, message: &ToEngine<'_>) -> Option<TurnOrigin> {
        match message {
            ToEngine::Fetch { sender, call, .. } | ToEngine::Invoke { sender, call, .. } => {
                Some(TurnOrigin {
                    sender_id: (*sender)?,
                    call_id: *call,
                })
            }
            ToEngine::Reply { request, .. } => {
                origin_of(self.calls.borrow().call_of_request(*request)?)
            }
            ToEngine::Load { .. }
            | ToEngine::Cancel { .. }
            | ToEngine::Ping
            | ToEngine::ShiftClock { .. }
            | ToEngine::SetSecrets { .. } => None,
        }
    }

    /// Moves the turn to the backlog if its sender (the calling device) is paused. Returns false if
    /// the turn may run now.
    fn try_defer(
        &self,
        origin: Option<TurnOrigin>,
        create_turn: impl FnOnce() -> DeferredTurn,
    ) -> bool {
        origin.is_some_and(|origin| {
            self.backlog
                .borrow_mut()
                .defer(origin, || (now(), create_turn()))
        })
    }

    /// Runs the deferred turns of the devices whose pause has ended. If the process is idle, the
    /// earliest pause ends at once. A long turn pauses its device again, so this loop runs at most
    /// one long turn for each device.
    fn run_backlog(&self, is_idle: bool) -> io::Result<()> {
        let round_start = now();
        if is_idle {
            self.backlog.borrow_mut().end_earliest_pause();
        }

        loop {
            let Some((deferred_at, turn)) =
                self.backlog.borrow_mut().take_runnable_turn(round_start)
            else {
                return Ok(());
            };
            let wait_time = now() - deferred_at;
            self.calls.borrow_mut().record_stall_if_long(wait_time);

            match turn {
                DeferredTurn::Timer(timer_id, call) => self.fire_timer(timer_id, call),
                DeferredTurn::Frame(frame) => match wire::read_frame(&mut &*frame, usize::MAX)? {
                    Some(ToEngine::Fetch { call, .. } | ToEngine::Invoke { call, .. })
                        if wait_time >= wire::CALL_TIMEOUT =>
                    {
                        self.calls
                            .borrow_mut()
                            .output
                            .send(&wire::ToNode::NotStarted { call });
                    }
                    message => self.handle_message(message.ok_or(io::ErrorKind::InvalidData)?),
                },
            }
        }
    }

    fn fire_timer(&self, timer_id: u64, call: Rc<Call>) {
        if !call.is_stopped() {
            self.run_turn(call, || self.host_function("fire")?.call((timer_id,)));
        }
    }

    fn handle_message(&self, message: ToEngine<'_>) {
        match message {
            ToEngine::Invoke {
                call,
                sender,
                input,
            } => self.start_call(call, sender, || {
                self.host_function("invoke")?.call((call, input))
            }),
            ToEngine::Cancel { call } => self.calls.borrow_mut().cancel(call),
            ToEngine::Ping => self.calls.borrow_mut().output.send(&wire::ToNode::Pong),
            ToEngine::ShiftClock { by_ms } => self.run_turn(Rc::default(), || {
                self.host_function("moveClock")?.call((by_ms,))
            }),
            ToEngine::SetSecrets { json } => self.run_turn(Rc::default(), || {
                self.host_function("setSecrets")?.call((json,))
            }),
            ToEngine::Load {
                runs_jobs,
                code,
                manifest_json,
            } => self.start_call(wire::LOAD_CALL_ID, None, || {
                self.calls.borrow_mut().runs_jobs = runs_jobs;
                if let Err(error) = self.load_app(code, manifest_json) {
                    let exception = natives::exception_from_error(&self.ctx, error);
                    self.calls.borrow_mut().fail(wire::LOAD_CALL_ID, exception);
                }
                Ok(())
            }),
            ToEngine::Fetch {
                call,
                sender,
                method,
                url,
                device,
                identity,
                content,
            } => self.start_call(call, sender, || {
                let (fleet, device_id) = device.unzip();
                let mut arguments = Args::new(self.ctx.clone(), 8);
                arguments.push_arg(call)?;
                arguments.push_args([method, url, content.headers])?;
                arguments.push_arg(self.body_to_js(content.body)?)?;
                arguments.push_args([fleet, device_id, Some(identity)])?;
                self.fetch_handler.call_arg(arguments)
            }),
            ToEngine::Reply {
                request,
                status,
                content,
            } => {
                let Some(call) = self.calls.borrow_mut().take_request(request, status) else {
                    return;
                };
                // Pass no status for a stopped call. The prelude then frees the request, but does
                // not resume the call.
                let status = (!call.is_stopped()).then_some(status);
                self.run_turn(call, || {
                    self.host_function("reply")?.call((
                        request,
                        status,
                        content.headers,
                        self.body_to_js(content.body)?,
                    ))
                });
            }
        }
    }

    fn load_app(&self, code: &str, manifest_json: &str) -> Result<()> {
        let (module, evaluation_promise) =
            Module::declare(self.ctx.clone(), wire::APP_MODULE_NAME, code)?.eval()?;
        self.host_function("start")?.call((
            wire::LOAD_CALL_ID,
            evaluation_promise,
            module.namespace()?,
            manifest_json,
        ))
    }

    fn host_function(&self, name: &str) -> Result<Function<'js>> {
        self.host_exports.get(name)
    }

    /// Passes a body to JavaScript as a string if it is valid UTF-8. Most bodies are text, so this
    /// saves a second conversion.
    fn body_to_js(&self, bytes: &[u8]) -> Result<Value<'js>> {
        match std::str::from_utf8(bytes) {
            Ok(text) => text.into_js(&self.ctx),
            Err(_binary) => Ok(TypedArray::<u8>::new_copy(self.ctx.clone(), bytes)?.into_value()),
        }
    }

    fn start_call(
        &self,
        call_id: u64,
        sender_id: Option<u64>,
        entry_point: impl FnOnce() -> Result<()>,
    ) {
        let Some(call) = self.calls.borrow_mut().open_call(call_id, sender_id) else {
            return;
        };
        self.run_turn(call, entry_point);
    }

    /// Runs one turn of `call`: first `entry_point`, and then all pending promise callbacks.
    fn run_turn(&self, call: Rc<Call>, entry_point: impl FnOnce() -> Result<()>) {
        self.calls.borrow_mut().begin_turn(Rc::clone(&call));
        if let Err(error) = entry_point() {
            let exception = natives::exception_from_error(&self.ctx, error);
            self.calls.borrow_mut().report_unhandled(exception);
        }

        while let Err(error) = self.ctx.drain_jobs() {
            let exception = error
                .into_value(&self.ctx)
                .map(|value| natives::exception_from_value(&value))
                .unwrap_or_default();
            self.calls.borrow_mut().report_unhandled(exception);
        }

        let cpu_time = self.calls.borrow_mut().end_turn();
        // Charge the CPU time to the sender, which may pause it. A call that was stopped is not
        // charged: once a call exceeds a limit, its sender's other calls are refused anyway.
        if let Some(sender_id) = call.sender_id
            && !call.is_stopped()
        {
            self.backlog
                .borrow_mut()
                .record_turn(sender_id, cpu_time, now);
        }
    }
}

fn origin_of(call: &Call) -> Option<TurnOrigin> {
    Some(TurnOrigin {
        sender_id: call.sender_id?,
        call_id: call.id,
    })
}

fn to_deferred_turn(message: &ToEngine<'_>) -> DeferredTurn {
    let mut frame = Vec::new();
    wire::write_frame(&mut frame, message);
    DeferredTurn::Frame(frame)
}
