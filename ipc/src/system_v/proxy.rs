//! On the host: the threads that make one remote process's calls. They share a SEM_UNDO list, which the kernel applies when they end.

use super::caller::Caller;
use super::kernel;
use super::pids::RemotePids;
use super::wire::SystemCall;
use crate::blocking::{interruptible, spawn_thread};
use crate::peer::{Answer, Call, Resource};
use crate::wire::{Operation, Reply};
use forwarder::NodeView;
use forwarder::extension::Credentials;
use parking_lot::Mutex;
use rustix::io::{Errno, Result};
use std::cell::{OnceCell, RefCell};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, LazyLock};

type Job = Box<dyn FnOnce() + Send>;

static PIDS: LazyLock<RemotePids> = LazyLock::new(RemotePids::default);

thread_local! {
    /// The runtime thread's credentials, once it is in the view's IPC namespace.
    static OWN: OnceCell<Option<Credentials>> = const { OnceCell::new() };
    static ASSUMED: RefCell<Option<Credentials>> = const { RefCell::new(None) };
}

struct Proxy {
    view: NodeView,
    /// To the thread that starts a worker for each queue of jobs.
    parent: Sender<Receiver<Job>>,
    idle: Mutex<Vec<Sender<Job>>>,
}

/// Answers a process's first call.
pub async fn start_proxy(view: NodeView, call: Call) -> Result<Reply> {
    let (parent, queues) = channel::<Receiver<Job>>();
    spawn_thread(move || match kernel::enter(view) {
        Ok(()) => queues.iter().for_each(|jobs| _ = spawn_thread(move || work(view, &jobs))),
        Err(errno) => tracing::error!("cannot enter the node view's IPC namespace: {errno}"),
    })?;
    let proxy = Arc::new(Proxy { view, parent, idle: Mutex::default() });
    call.handle.insert(proxy.clone())?;
    proxy.answer(call).await
}

fn work(view: NodeView, jobs: &Receiver<Job>) {
    match kernel::use_pids_of(view) {
        Ok(()) => jobs.iter().for_each(|job| job()),
        Err(errno) => tracing::error!("cannot enter the node view's pid namespace: {errno}"),
    }
}

fn assume(caller: &Credentials) -> Result<()> {
    if ASSUMED.take().as_ref() != Some(caller) {
        crate::sys::assume(caller)?;
    }
    ASSUMED.set(Some(caller.clone()));
    Ok(())
}

/// Most calls need not wait, and a worker would cost them two wake-ups. `None` if the call has had no effect.
fn try_at_once(view: NodeView, call: &SystemCall) -> Option<Reply> {
    let call = call.without_waiting()?;
    let enter = || kernel::enter(view).ok().and(Caller::of(std::process::id())).map(|own| own.credentials);
    let reply = OWN.with(|own| {
        crate::sys::as_user(&call.caller, own.get_or_init(enter).as_ref()?, || kernel::execute(&call)).ok()
    })?;
    Some(PIDS.apply(&call, reply))
}

impl Resource for Proxy {
    fn answer(self: Arc<Self>, Call { operation, cancelled, .. }: Call) -> Answer {
        Box::pin(async move {
            let Operation::SystemV(call) = operation else { return Err(Errno::PROTO) };
            if let Some(reply) = try_at_once(self.view, &call) {
                return Ok(reply);
            }
            let worker = self.idle.lock().pop().unwrap_or_else(|| {
                let (worker, jobs) = channel();
                let _ = self.parent.send(jobs);
                worker
            });
            let (job, running) = interruptible(move || {
                assume(&call.caller)?;
                Ok(PIDS.apply(&call, kernel::execute_with_pids(&call)?))
            });
            worker.send(Box::new(job)).map_err(|_| Errno::NOMEM)?;
            let result = running.finish(&cancelled).await;
            if result != Err(Errno::NOMEM) {
                self.idle.lock().push(worker);
            }
            result
        })
    }
}
