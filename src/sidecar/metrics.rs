//! The readiness and the metrics of a sidecar.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use base::tap::{TapBatch, TapPoll};
use controlplane::admin::exposition::Page;
use controlplane::mesh::{INBOUND, SidecarSpec, SidecarStatus, TrafficByCallee, View};
use dataplane::publish::Publisher;
use dataplane::shard::ShardHandle;
use documents::light_member::MemberName;
use driver::Waker;
use driver::telemetry::{Metric, PROXY_METRICS, TCP_METRICS, TLS_METRICS};
use proxy::{ActiveConfig, BOUNDS_MS, CLASSES, RequestMetrics};

use super::proxy::MeshProxy;
use crate::node::observe::metrics::{family, show_breakers, show_limits, show_requests};
use crate::node::observe::process;

/// The sidecar state that its admin port exposes.
pub(super) struct Status {
    name: MemberName,
    /// Whether the sidecar depends on the rules that `corelane intercept` installs outside a pod.
    needs_interception: bool,
    shard: Arc<ShardHandle>,
    waker: Waker,
    served: Publisher<ActiveConfig>,
    gauges: Mutex<Gauges>,
}

#[derive(Clone, Copy)]
struct Gauges {
    unready: Option<&'static str>,
    revision: u64,
    certificate_expiry: u64,
}

impl Gauges {
    /// Why the sidecar is not ready, if it is not.
    fn unready(&self) -> Option<&'static str> {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let has_expired = (1..=now).contains(&self.certificate_expiry);

        self.unready
            .or(has_expired.then_some("its certificate has expired, and no node has renewed it"))
    }
}

/// Request metrics from one calling service to one port of a called service.
struct Pair<'a> {
    labels: [(&'static str, &'a str); 4],
    metrics: RequestMetrics,
}

impl Pair<'_> {
    fn sample(
        &self,
        page: &mut Page,
        suffix: &str,
        label: Option<(&str, &str)>,
        value: impl std::fmt::Display,
    ) {
        page.sample(suffix, &self.labels.into_iter().chain(label).collect::<Vec<_>>(), value);
    }
}

impl Status {
    pub(super) fn new(spec: &SidecarSpec, proxy: &MeshProxy) -> Self {
        let unready = Some("waiting for the control plane");
        let gauges = Mutex::new(Gauges { unready, revision: 0, certificate_expiry: 0 });
        let (shard, waker) = (proxy.handle.clone(), proxy.waker.clone());
        Self {
            name: spec.name.clone(),
            needs_interception: spec.is_transparent && spec.token_file.is_none(),
            shard,
            waker,
            served: proxy.served.clone(),
            gauges,
        }
    }

    pub(super) fn set_unready(&self, reason: Option<&'static str>) {
        self.gauges().unready = reason;
    }

    pub(super) fn set_view(&self, view: &View, certificate_expiry: Option<u64>) {
        let mut gauges = self.gauges();
        gauges.revision = view.version.revision;
        gauges.certificate_expiry = certificate_expiry.unwrap_or(0);
    }

    fn gauges(&self) -> MutexGuard<'_, Gauges> {
        self.gauges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn show_pairs(&self, page: &mut Page, served: &ActiveConfig) {
        let own = format!("{}/{}", self.name.namespace(), self.name.name());
        let pair = |(backend, metrics)| {
            let (service, port) = str::rsplit_once(backend, ':')?;
            let (direction, source, destination) = if service == INBOUND {
                ("inbound", "", &*own)
            } else {
                ("outbound", &*own, service)
            };
            let labels = [
                ("direction", direction),
                ("source", source),
                ("destination", destination),
                ("port", port),
            ];
            Some(Pair { labels, metrics })
        };
        let pairs: Vec<_> = served.counted_services().filter_map(pair).collect();
        family(
            page,
            "sidecar_requests",
            true,
            "Requests from a caller to a callee, by class of their status.",
        );
        for pair in &pairs {
            for (class, count) in CLASSES.iter().zip(pair.metrics.classes).filter(|(_, n)| *n > 0) {
                pair.sample(page, "", Some(("class", class)), count);
            }
        }
        family(
            page,
            "sidecar_grpc_requests",
            true,
            "gRPC calls from a caller to a callee, by grpc-status.",
        );
        for pair in &pairs {
            for (code, count) in pair.metrics.grpc_calls.iter().enumerate().filter(|(_, n)| **n > 0)
            {
                pair.sample(page, "", Some(("grpc_status", &code.to_string())), count);
            }
        }
        let help =
            "Duration of the requests from a caller that have reached an endpoint of a callee.";
        page.family("corelane_sidecar_request_seconds", "histogram", help);
        for pair in &pairs {
            let bounds = BOUNDS_MS.iter().map(|ms| (*ms as f64 / 1e3).to_string());
            for (bound, within) in bounds.chain(["+Inf".to_owned()]).zip(pair.metrics.within) {
                pair.sample(page, "_bucket", Some(("le", &bound)), within);
            }
            pair.sample(page, "_sum", None, pair.metrics.micros as f64 / 1e6);
            pair.sample(page, "_count", None, pair.metrics.within[BOUNDS_MS.len()]);
        }
    }
}

fn show_table<S>(page: &mut Page, metrics: &[Metric<S>], stats: &S) {
    for metric in metrics {
        family(page, metric.name, metric.counter, metric.help);
        page.sample("", metric.label.as_slice(), (metric.read)(stats));
    }
}

impl SidecarStatus for Status {
    fn has_outdated_interception(&self) -> bool {
        self.needs_interception && super::intercept::is_outdated()
    }

    fn unready(&self) -> Option<&'static str> {
        self.gauges().unready()
    }

    fn traffic(&self) -> TrafficByCallee {
        crate::node::observe::stats::outbound_traffic(self.served.subscribe().get())
    }

    fn poll_tap(&self, poll: &TapPoll) -> TapBatch {
        self.shard.poll_tap(poll, &self.waker).unwrap_or_default()
    }

    fn metrics(&self) -> String {
        let (mut page, gauges, served) = (Page::default(), *self.gauges(), self.served.subscribe());
        for (name, help, value) in [
            ("sidecar_ready", "1 while /readyz succeeds.", gauges.unready().is_none().into()),
            (
                "sidecar_revision",
                "Revision of the configuration at the last change of the view.",
                gauges.revision,
            ),
            (
                "certificate_expiry_timestamp_seconds",
                "When the certificate expires, in Unix time.",
                gauges.certificate_expiry,
            ),
        ] {
            family(&mut page, name, false, help);
            page.sample("", &[], value);
        }
        self.show_pairs(&mut page, served.get());
        show_requests(&mut page, "route", served.get().counted_routes());
        show_breakers(&mut page, served.get());
        let help = "Requests that the proxy answered with an error or aborted, by cause.";
        family(&mut page, "http_errors", true, help);
        for (cause, status, count) in self.shard.protocols.http_errors.all().filter(|it| it.2 > 0) {
            page.sample("", &[("cause", cause), ("status", &status.to_string())], count);
        }
        show_table(&mut page, PROXY_METRICS, &self.shard.protocols.http);
        show_table(&mut page, TCP_METRICS, &self.shard.protocols.tcp);
        show_table(&mut page, TLS_METRICS, &self.shard.tls_stats);
        show_limits(&mut page, served.get());
        process::show_metrics(&mut page);
        page.finish()
    }
}
