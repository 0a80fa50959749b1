//! Loads the prelude and the app, and passes messages and timers to `prelude/host.js`.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use rquickjs::{Context, Ctx, Function, IntoJs, Module, Object, Result, Runtime, TypedArray, Value};

use crate::calls::{Call, Calls};
use crate::heap::Heap;
use crate::wire::{self, ToEngine};
use crate::{link, natives};

/// Each module follows those that it imports.
pub const PRELUDE: [(&str, &str); 15] = [
    ("native.js", include_str!("prelude/native.js")),
    ("text.js", include_str!("prelude/text.js")),
    ("url.js", include_str!("prelude/url.js")),
    ("headers.js", include_str!("prelude/headers.js")),
    ("body.js", include_str!("prelude/body.js")),
    ("request.js", include_str!("prelude/request.js")),
    ("response.js", include_str!("prelude/response.js")),
    ("crypto.js", include_str!("prelude/crypto.js")),
    ("clone.js", include_str!("prelude/clone.js")),
    ("console.js", include_str!("prelude/console.js")),
    ("timers.js", include_str!("prelude/timers.js")),
    ("context.js", include_str!("prelude/context.js")),
    ("object.js", include_str!("prelude/object.js")),
    ("exports.js", include_str!("prelude/exports.js")),
    ("host.js", include_str!("prelude/host.js")),
];

/// The global through which QuickJS's tracker of rejections reaches the prelude.
const ON_REJECTION: &str = "__ringfortRejection";

struct EventLoop<'js> {
    ctx: Ctx<'js>,
    calls: Rc<RefCell<Calls>>,
    /// The exports of `host.js`.
    host: Object<'js>,
    fetch: Function<'js>,
}

pub(crate) fn run() -> io::Result<()> {
    let failed = |error: rquickjs::Error| io::Error::other(error.to_string());
    let calls = Rc::new(RefCell::new(Calls::default()));
    let runtime = Runtime::new_with_alloc(Heap::new(Rc::clone(&calls.borrow().overflowed))).map_err(failed)?;
    let interrupted = Rc::clone(&calls);
    runtime.set_interrupt_handler(Some(Box::new(move || interrupted.borrow_mut().must_interrupt())));
    runtime.set_host_promise_rejection_tracker(Some(Box::new(|ctx, promise, reason, is_handled| {
        let track = ctx.globals().get::<_, Function>(ON_REJECTION);
        if track.and_then(|track| track.call::<_, ()>((promise, reason, is_handled))).is_err() {
            ctx.catch();
        }
    })));
    let context = Context::full(&runtime).map_err(failed)?;
    let served = context.with(|ctx| match EventLoop::new(ctx.clone(), Rc::clone(&calls)) {
        Ok(event_loop) => event_loop.serve(),
        Err(error) => {
            let thrown = natives::exception_of(&ctx, error).thrown;
            let output = &mut calls.borrow_mut().output;
            output.send(&wire::ToNode::Failed { call: wire::LOAD, cause: wire::Cause::Threw, thrown });
            output.flush()
        }
    });
    // The process ends now, so freeing each object would be wasted.
    std::mem::forget(context);
    served
}

impl<'js> EventLoop<'js> {
    fn new(ctx: Ctx<'js>, calls: Rc<RefCell<Calls>>) -> Result<Self> {
        ctx.globals().set("__ringfortNative", natives::all(&ctx, &calls)?)?;
        let mut host = ctx.globals();
        for (name, code) in PRELUDE {
            let (module, evaluated) = Module::declare(ctx.clone(), format!("ringfort/{name}"), code)?.eval()?;
            evaluated.finish::<()>()?;
            host = module.namespace()?;
        }
        Ok(Self { ctx, calls, fetch: host.get("fetch")?, host })
    }

    fn serve(&self) -> io::Result<()> {
        let mut input = Vec::new();
        loop {
            self.calls.borrow_mut().output.flush()?;
            if !link::receive(&mut input, self.calls.borrow().next_due_in())? {
                return Ok(());
            }
            let mut rest = input.as_slice();
            while let Some(message) = wire::read(&mut rest, usize::MAX)? {
                self.handle(message);
            }
            input.drain(..input.len() - rest.len());
            let due = self.calls.borrow_mut().take_due();
            for (timer, call) in due.into_iter().filter(|(_, call)| !call.is_stopped()) {
                self.turn(call, || self.export("fire")?.call((timer,)));
            }
        }
    }

    fn handle(&self, message: ToEngine<'_>) {
        match message {
            ToEngine::Invoke { call, sender, input } => {
                self.first_turn(call, sender, || self.export("invoke")?.call((call, input)))
            }
            ToEngine::Cancel { call } => self.calls.borrow_mut().cancel(call),
            ToEngine::Ping => self.calls.borrow_mut().output.send(&wire::ToNode::Pong),
            ToEngine::Load { runs_jobs, code, about } => self.first_turn(wire::LOAD, None, || {
                self.calls.borrow_mut().runs_jobs = runs_jobs;
                if let Err(error) = self.load(code, about) {
                    let exception = natives::exception_of(&self.ctx, error);
                    self.calls.borrow_mut().fail(wire::LOAD, exception);
                }
                Ok(())
            }),
            ToEngine::Fetch { call, sender, method, url, device, content } => self.first_turn(call, sender, || {
                let (fleet, id) = device.unzip();
                self.fetch.call((call, method, url, content.headers, self.body(content.body)?, fleet, id))
            }),
            ToEngine::Reply { request, status, content } => {
                let Some(call) = self.calls.borrow_mut().take_request(request, status) else { return };
                let status = (!call.is_stopped()).then_some(status);
                self.turn(call, || {
                    self.export("reply")?.call((request, status, content.headers, self.body(content.body)?))
                });
            }
        }
    }

    fn load(&self, code: &str, about: &str) -> Result<()> {
        let (module, evaluated) = Module::declare(self.ctx.clone(), wire::MODULE, code)?.eval()?;
        self.export("start")?.call((wire::LOAD, evaluated, module.namespace()?, about))
    }

    fn export(&self, name: &str) -> Result<Function<'js>> {
        self.host.get(name)
    }

    /// Most bodies are text, which then needs no second conversion.
    fn body(&self, bytes: &[u8]) -> Result<Value<'js>> {
        match std::str::from_utf8(bytes) {
            Ok(text) => text.into_js(&self.ctx),
            Err(_binary) => Ok(TypedArray::<u8>::new_copy(self.ctx.clone(), bytes)?.into_value()),
        }
    }

    fn first_turn(&self, number: u64, sender: Option<u64>, begin: impl FnOnce() -> Result<()>) {
        let Some(call) = self.calls.borrow_mut().open(number, sender) else { return };
        self.turn(call, begin);
    }

    fn turn(&self, call: Rc<Call>, begin: impl FnOnce() -> Result<()>) {
        self.calls.borrow_mut().begin_turn(call);
        if let Err(error) = begin() {
            let exception = natives::exception_of(&self.ctx, error);
            self.calls.borrow_mut().note_unhandled(exception);
        }
        while let Err(error) = self.ctx.drain_jobs() {
            let exception = error.into_value(&self.ctx).map(|value| natives::describe(&value)).unwrap_or_default();
            self.calls.borrow_mut().note_unhandled(exception);
        }
        self.calls.borrow_mut().end_turn();
    }
}
