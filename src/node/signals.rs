//! Signal handling and the control thread. The first SIGTERM or SIGINT drains the node, and the
//! second stops it at once. See `reload` for SIGHUP and `upgrade` for SIGUSR2.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};

use controlplane::{DataPath, LoadedDocuments};
use dataplane::shard::{RunState, ShardHandle};
use documents::configuration::ConfigState;
use driver::Waker;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::iterator::Signals;

use crate::node::config::reload::{ConfigStats, Reload};
use crate::node::redis_server::dump_file::save_before_exit;
use crate::node::trim::MemoryTrimmer;
use crate::node::upgrade::SharedSocket;
use crate::node::upgrade::requests::{Client, Requester};

const LOG_TARGET: &str = "corelane::signals";

/// The nice value of the control thread, which applies configuration changes. It must not be much
/// higher: at 15 the thread got only 1/40 of a contended core, and a change in a large routing
/// table took seconds.
const CONTROL_NICE: i32 = 5;

/// Capacity of the control thread's queue.
const WAITING_ORDERS: usize = 16;

/// The times at which the heap is trimmed after a configuration change, in units of the control
/// thread's 2 s idle interval. The later trims free the memory that is released when the Raft log
/// is compacted, which takes up to a minute.
const TRIMS: [usize; 4] = [0, 15, 27, 40];

/// A request to the control thread.
enum Order {
    /// SIGHUP: reload the configuration.
    Reload,
    /// Requests the proxy's listening sockets, to pass them to the new process of an upgrade. With
    /// `is_last`, the control thread exits afterwards.
    ShareListeners { response: mpsc::SyncSender<Vec<SharedSocket>>, is_last: bool },
    /// Publish a configuration from the admin API, and send back the result.
    Serve(Arc<ConfigState>, mpsc::SyncSender<Result<(), String>>),
    /// The addresses of backends' host names, or the instances of services, have changed.
    FollowNames,
    /// Run a task on the control thread.
    Run(Box<dyn FnOnce(&mut Reload) + Send>),
}

/// Sends requests to the control thread.
#[derive(Clone)]
pub(crate) struct Orders {
    to: mpsc::SyncSender<Order>,
    /// Whether a reload is already queued, so that repeated signals coalesce.
    request_reload: Arc<AtomicBool>,
    /// Whether an address update is already queued.
    follow_names: Arc<AtomicBool>,
    ending: Arc<AtomicBool>,
    stats: Arc<ConfigStats>,
}

/// The control thread's end of [`Orders`].
pub(crate) struct OrderQueue(mpsc::Receiver<Order>, Orders);

/// Creates the control thread's queue.
pub(crate) fn orders(stats: Arc<ConfigStats>) -> (Orders, OrderQueue) {
    let (to, queue) = mpsc::sync_channel(WAITING_ORDERS);
    let (request_reload, follow_names, ending) = (Arc::default(), Arc::default(), Arc::default());
    let orders = Orders { to, request_reload, follow_names, ending, stats };
    (orders.clone(), OrderQueue(queue, orders))
}

impl Orders {
    fn request_reload(&self) {
        if !self.request_reload.swap(true, Ordering::AcqRel) {
            // Blocks only briefly: other senders wait for their results, so the queue drains.
            let _ = self.to.send(Order::Reload);
        }
    }

    /// Returns the proxy's open listeners, after the control thread has processed all earlier
    /// requests.
    pub(crate) fn listeners(&self) -> Vec<SharedSocket> {
        self.share_listeners(false)
    }

    /// Freezes this process's configuration and returns the proxy's open listeners, as
    /// [`Self::listeners`] does.
    pub(crate) fn stop_reloading(&self) -> Vec<SharedSocket> {
        self.share_listeners(true)
    }

    /// Whether a SIGHUP has arrived after [`Self::stop_reloading`].
    pub(crate) fn has_missed_reload(&self) -> bool {
        self.request_reload.load(Ordering::Acquire)
    }

    fn share_listeners(&self, is_last: bool) -> Vec<SharedSocket> {
        let (response, listeners) = mpsc::sync_channel(1);
        let _ = self.to.send(Order::ShareListeners { response, is_last });
        listeners.recv().unwrap_or_default()
    }
}

impl Orders {
    /// Whether a signal has told the node to stop.
    pub(crate) fn is_ending(&self) -> bool {
        self.ending.load(Ordering::Acquire)
    }

    /// Runs a task on the control thread, and waits for its result.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut Reload) -> T + Send + 'static,
    ) -> Result<T, String> {
        let (response, result) = mpsc::sync_channel(1);
        let _ = self.to.send(Order::Run(Box::new(move |reload| drop(response.send(task(reload))))));
        result.recv().map_err(|_| "the node is ending".into())
    }

    /// Asks the control thread to serve changed DNS results and mesh instances.
    pub(crate) fn follow_names(&self) {
        if !self.follow_names.swap(true, Ordering::AcqRel) {
            let _ = self.to.send(Order::FollowNames);
        }
    }
}

impl std::fmt::Debug for Orders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Orders")
    }
}

impl DataPath for Orders {
    fn publish(&self, state: Arc<ConfigState>) -> Result<(), String> {
        let ending = || "the node is ending".to_owned();
        if self.is_ending() {
            return Err(ending());
        }
        let (response, answered) = mpsc::sync_channel(1);
        self.to.send(Order::Serve(state, response)).map_err(|_| ending())?;
        answered.recv().map_err(|_| ending())?
    }

    fn faults(&self) -> Vec<String> {
        self.stats.faults()
    }

    fn documents(&self) -> LoadedDocuments {
        self.stats.loaded()
    }
}

/// Records a SIGHUP that arrives during startup, before the node can reload its configuration.
pub(crate) struct EarlyHangup(Arc<AtomicBool>);

/// Installs handlers so that SIGHUP and SIGUSR2 do not terminate the process during startup.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub(crate) fn catch_hangup() -> Result<EarlyHangup, String> {
    let early = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGHUP, early.clone())
        .and_then(|_| signal_hook::flag::register(SIGUSR2, Arc::default()))
        .map_err(|error| format!("cannot catch signals: {error}"))?;
    Ok(EarlyHangup(early))
}

/// Starts the signal thread and the control thread. They are separate so that a slow reload cannot
/// delay shutdown.
///
/// # Errors
/// If the signal handlers cannot be installed or a thread cannot start.
pub(crate) fn spawn(
    node: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    reload: Reload,
    OrderQueue(queue, orders): OrderQueue,
    early: &EarlyHangup,
    upgrades: Requester,
) -> Result<(), String> {
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2])
        .map_err(|error| format!("cannot catch signals: {error}"))?;
    let (trimmer, own) = (MemoryTrimmer::new(node.clone(), wakers.clone()), orders.clone());
    let timeout = reload.options.drain_timeout;
    let mesh = reload.mesh.inbox.clone();
    let (settings, first_shard) = (reload.settings.clone(), node[0].clone());
    // After an upgrade the shards drain, and the keys belong to the new process.
    let delays_exit = move || {
        first_shard.run_state() == RunState::Run && save_before_exit(settings.subscribe().get())
    };
    thread("control", move || run_control_thread(&queue, &own, reload, trimmer))?;
    if early.0.load(Ordering::Acquire) {
        orders.request_reload(); // at worst one redundant reload
    }
    let order = move |order: RunState| {
        for (control, waker) in node.iter().zip(&wakers) {
            // After a signal, the streams of an earlier upgrade get no extra time.
            control.upgrade.keep_streams(base::time::Nanos(0));
            control.order(order, waker);
        }
        mesh.keep_streams(base::time::Nanos(0));
        mesh.order(order);
    };
    thread("signals", move || {
        follow_signals(signals, &orders, &upgrades, timeout, order, delays_exit)
    })
}

/// The control thread's main loop. All SIGHUPs that arrive during a reload trigger only one further
/// reload.
fn run_control_thread(
    queue: &mpsc::Receiver<Order>,
    orders: &Orders,
    mut reload: Reload,
    mut trimmer: MemoryTrimmer,
) {
    // Compiling is slow, and must not delay a shard on the same core.
    if let Err(error) = rustix::process::nice(CONTROL_NICE) {
        tracing::warn!(target: LOG_TARGET, %error, "the control thread keeps its priority");
    }
    // Idle ticks since the last change. Compiling leaves much free heap. It is trimmed only when
    // idle, because the next change would allocate it again.
    let mut idle_ticks = usize::MAX;
    loop {
        match trimmer.wait_for(queue) {
            Ok(Order::ShareListeners { response, is_last }) => {
                if response.send(reload.listeners.shared()).is_ok() && is_last {
                    return;
                }
            }
            Ok(Order::Reload) => {
                orders.request_reload.store(false, Ordering::Release);
                let _ = reload.reload(); // the outcome is logged
                idle_ticks = 0;
            }
            Ok(Order::FollowNames) => {
                orders.follow_names.store(false, Ordering::Release);
                reload.follow_names();
                reload.follow_mesh();
            }
            Ok(Order::Run(task)) => {
                task(&mut reload);
                idle_ticks = 0;
            }
            Ok(Order::Serve(state, reply)) => {
                // The requester may have given up.
                let _ = reply.send(reload.serve(state));
                idle_ticks = 0;
            }
            Err(RecvTimeoutError::Timeout) => {
                if reload.collect() || TRIMS.contains(&idle_ticks) {
                    trimmer.request();
                }
                reload.renew_certificates();
                reload.retry_listeners();
                crate::node::config::dns::refresh_failed(&reload.names, &reload.served);
                trimmer.look();

                idle_ticks = idle_ticks.saturating_add(1);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn follow_signals(
    mut signals: Signals,
    orders: &Orders,
    upgrades: &Requester,
    timeout: u32,
    order: impl Fn(RunState),
    delays_exit: impl Fn() -> bool,
) {
    let mut ending = false;
    for signal in signals.forever() {
        if signal == SIGUSR2 {
            upgrades.request(Client::default());
            continue;
        }
        if signal == SIGHUP && ending {
            tracing::warn!(target: LOG_TARGET, "SIGHUP: the node is ending, and its configuration stays as it was");
            continue;
        }
        if signal == SIGHUP {
            orders.request_reload();
            continue;
        }
        if delays_exit() {
            continue;
        }
        orders.ending.store(true, Ordering::Release);
        if !std::mem::replace(&mut ending, true) {
            tracing::info!(target: LOG_TARGET, "draining: no new connections; open requests have {timeout} s");
            order(RunState::Drain);
        } else {
            tracing::info!(target: LOG_TARGET, "ending at once");
            order(RunState::Stop);
        }
    }
}

fn thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), String> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map(drop)
        .map_err(|error| format!("cannot start a thread: {error}"))
}
