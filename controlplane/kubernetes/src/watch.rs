//! Lists and watches one kind of object for as long as the process lives.

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::watcher::{self, watcher};
use net::runtime::random;

use super::RETRY_INTERVAL;
use super::client::{ApiClient, ApiError, NOT_FOUND, WATCH_SECONDS};
use super::kind::Kind;
use super::mesh::INJECTED_LABEL;
use super::objects::{Object, id_of, items};
use super::store::Event;

/// Number of API discovery checks that must find a CRD missing before its objects count as deleted.
/// A starting API server can report an existing CRD as missing, which must not remove routes.
const MISSING_ROUNDS: u32 = 30;

/// How long the API server may deny access to Secrets before their API keys and users are treated
/// as removed. The delay is needed because a starting API server can deny requests that RBAC
/// allows.
const FORBIDDEN_TIMEOUT: Duration = Duration::from_secs(30);

/// A function that adjusts a Kubernetes object's JSON before it is parsed.
pub(super) type Prepare = fn(&mut serde_json::Value);

/// Sends the changes of all objects of a kind. A kind whose CRD is not installed has no objects.
pub(super) async fn follow(
    client: ApiClient,
    kind: Kind,
    prepare: Option<Prepare>,
    events: flume::Sender<Event>,
) {
    let mut watch = Watch { client, kind, prepare, events, is_listed: false, missing_rounds: 0 };
    loop {
        for version in kind.resource().versions {
            // Discovery can lag behind, so only a list proves at the start that there are no policies.
            if !watch.is_listed || watch.is_served(version).await {
                watch.follow_version(version).await;
            }
        }
        watch.missing_rounds = watch.missing_rounds.saturating_add(1);
        if !watch.is_listed || watch.missing_rounds == MISSING_ROUNDS {
            let name = kind.name();
            if matches!(kind, Kind::Gateway | Kind::HttpRoute) {
                tracing::warn!("the cluster has no CRD for {name}; install the Gateway API");
            } else {
                tracing::info!("the cluster has no CRD for {name}");
            }
            watch.missing_rounds = MISSING_ROUNDS;
            watch.send_list(Vec::new()).await;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct Watch {
    client: ApiClient,
    kind: Kind,
    prepare: Option<Prepare>,
    events: flume::Sender<Event>,
    is_listed: bool,
    missing_rounds: u32,
}

/// A period in which the API server denies access to Secrets.
struct Denial {
    since: Instant,
    /// Whether an empty list of Secrets has already been sent to the object store during this
    /// period of denied access.
    has_emptied: bool,
}

impl Watch {
    /// Whether discovery lists the kind in this version. Waits until the API server has responded.
    async fn is_served(&self, version: &str) -> bool {
        let resource = self.kind.resource();
        if resource.group.is_empty() {
            return true;
        }
        loop {
            match self.client.get(&format!("/apis/{}", resource.api_version(version))).await {
                Ok(list) => {
                    let list = list.unwrap_or_default();
                    return items(&list["resources"]).any(|it| it["name"] == resource.plural);
                }
                Err(error) => self.client.report(&format!("discover {}", resource.plural), &error),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Watches one API version of the kind. Returns once the API server does not serve that
    /// version.
    async fn follow_version(&mut self, version: &'static str) {
        let (kind, resource) = (self.kind, self.kind.resource());
        let resource = ApiResource {
            group: resource.group.into(),
            version: version.into(),
            api_version: resource.api_version(version),
            kind: resource.name.into(),
            plural: resource.plural.into(),
        };
        let api = Api::<DynamicObject>::all_with(self.client.kube.clone(), &resource);
        let mut stream = Box::pin(watcher(api.clone(), selection(kind)));
        let prepare = self.prepare;
        let read = |mut raw: DynamicObject| {
            prepare.into_iter().for_each(|prepare| prepare(&mut raw.data));
            Object::read(kind, version, raw)
        };
        // A new list replaces the old one only when it is complete.
        let (mut list, mut denial) = (Vec::new(), None);
        while let Some(event) = stream.next().await {
            match event {
                Ok(watcher::Event::Init) => list.clear(),
                Ok(watcher::Event::InitApply(raw)) => list.push(read(raw)),
                Ok(watcher::Event::InitDone) => {
                    (self.missing_rounds, denial) = (0, None);
                    self.send_list(std::mem::take(&mut list)).await;
                }
                Ok(watcher::Event::Apply(raw)) => {
                    self.send(Event::Applied(Box::new(read(raw)))).await;
                }
                Ok(watcher::Event::Delete(raw)) => {
                    self.send(Event::Deleted(kind, id_of(&raw))).await
                }
                Err(error) => {
                    let error = api_error(error);
                    match error.code() {
                        Some(NOT_FOUND) => return,
                        Some(GONE) => {}
                        // The roles of an earlier chart lack this kind. Rules that name a filter get 500.
                        Some(FORBIDDEN) if kind == Kind::HttpFilter => {
                            if !self.is_listed {
                                tracing::warn!(
                                    "HTTPFilters are ignored; upgrade the chart: {error}"
                                );
                                self.send_list(Vec::new()).await;
                            }
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                        // Without the CRD there is no policy to miss, whatever the roles of an earlier chart say.
                        Some(FORBIDDEN)
                            if kind == Kind::AuthPolicy && !self.is_served(version).await =>
                        {
                            return;
                        }
                        Some(FORBIDDEN) if kind == Kind::OpaqueSecret => {
                            let new = Denial { since: Instant::now(), has_emptied: false };
                            self.lose_secrets(denial.get_or_insert(new), &error).await;
                            // Only a new list shows that the access is back.
                            stream = Box::pin(watcher(api.clone(), selection(kind)));
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                        _ => self.client.report(&format!("watch {}", resource.plural), &error),
                    }
                    // Random, so that the replicas do not all return at once.
                    tokio::time::sleep(Duration::from_millis(500 + random() % 1_000)).await;
                }
            }
        }
    }

    /// Handles the API server denying access to Secrets. If the denial persists, treats all Secrets
    /// as deleted, so that revoked API keys do not stay valid indefinitely.
    async fn lose_secrets(&mut self, denial: &mut Denial, error: &ApiError) {
        if denial.has_emptied {
            return;
        }
        if self.is_listed && denial.since.elapsed() < FORBIDDEN_TIMEOUT {
            return self.client.report("watch the Secrets of AuthPolicies", error);
        }
        tracing::warn!(
            "AuthPolicies accept no API keys and passwords, since the role may not read Secrets; \
             upgrade the chart, and see its value mesh.readSecrets: {error}"
        );
        denial.has_emptied = true;
        self.send_list(Vec::new()).await;
    }

    async fn send_list(&mut self, objects: Vec<Object>) {
        self.is_listed = true;
        self.send(Event::Listed(self.kind, objects)).await;
    }

    async fn send(&self, event: Event) {
        // The receiver ends only with the process.
        let _ = self.events.send_async(event).await;
    }
}

/// The HTTP status of a watch whose resource version is too old. The watcher then lists the objects
/// again.
const GONE: u16 = 410;
const FORBIDDEN: u16 = 403;

fn selection(kind: Kind) -> watcher::Config {
    let all = watcher::Config::default().timeout(WATCH_SECONDS);
    match kind {
        Kind::Secret => all.fields("type=kubernetes.io/tls"),
        Kind::OpaqueSecret => all.fields("type=Opaque").page_size(50),
        // Each can have 1 MiB, and a page is in memory as a whole.
        Kind::ConfigMap => all.page_size(50),
        Kind::Pod => all.labels(&format!("{INJECTED_LABEL}=true")),
        _ => all,
    }
}

fn api_error(error: watcher::Error) -> ApiError {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => error.into(),
        watcher::Error::WatchError(status) => kube::Error::Api(status).into(),
        watcher::Error::NoResourceVersion => ApiError::Transport(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use super::*;
    use crate::Stats;

    const LIST: &str = r#"{"metadata":{"resourceVersion":"1"},"items":[]}"#;
    const ADDED: &str =
        r#"{"type":"ADDED","object":{"metadata":{"name":"shop","resourceVersion":"2"}}}"#;

    /// An API server that leaves its first list without a response, its second list without a
    /// body, and its first watch without a response.
    fn serve_with_silences(listener: &TcpListener) {
        let (mut lists, mut watches, mut open) = (0, 0, Vec::new());
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let is_watch = head.contains("watch=true");
            let (count, body) = if is_watch { (&mut watches, ADDED) } else { (&mut lists, LIST) };
            *count += 1;
            let length = body.len() + 1;
            let head =
                format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
            let response = match (*count, is_watch) {
                (1, _) => String::new(),
                (2, false) => head,
                _ => format!("{head}{body}\n"),
            };
            let _ = stream.write_all(response.as_bytes());
            open.push(stream);
        }
    }

    /// An API server whose first lists have continue tokens around the longest possible URL.
    fn serve_long_tokens(listener: &TcpListener) {
        let mut lengths = (65_300..65_600).step_by(100);

        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);

            let token = "t".repeat(lengths.next().unwrap_or(0));
            let body = LIST.replace(r#""1""#, &format!(r#""1","continue":"{token}""#));
            let head = format!("Connection: close\r\nContent-Length: {}", body.len());
            let _ = write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}");
        }
    }

    #[test]
    fn an_overlong_continue_token_restarts_the_list() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/{}", listener.local_addr().unwrap(), "p".repeat(300));
        std::thread::spawn(move || serve_long_tokens(&listener));
        let stats = Arc::<Stats>::default();
        let (sender, events) = flume::bounded(1);

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let config = kube::Config::new(url.parse().unwrap());
            let client = ApiClient::with_config(config, Duration::from_secs(60), stats.clone());
            tokio::spawn(follow(client.unwrap(), Kind::Namespace, None, sender));

            let event = events.recv_async().await.expect("the watch survives");
            assert!(matches!(event, Event::Listed(Kind::Namespace, _)));
        });
        assert!(stats.errors() >= 3, "{} errors", stats.errors());
    }

    #[test]
    fn silent_lists_and_watches_are_counted_and_retried() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        std::thread::spawn(move || serve_with_silences(&listener));
        let (stats, (sender, events)) = (Arc::<Stats>::default(), flume::bounded(1));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (config, timeout) = (kube::Config::new(url), Duration::from_millis(300));
            let client = ApiClient::with_config(config, timeout, stats.clone()).unwrap();
            tokio::spawn(follow(client, Kind::Namespace, None, sender));
            let next = async || {
                let event = tokio::time::timeout(Duration::from_secs(120), events.recv_async());
                event.await.expect("the watch recovers").unwrap()
            };
            assert!(matches!(next().await, Event::Listed(Kind::Namespace, _)));
            assert!(matches!(next().await, Event::Applied(object) if object.id.name == "shop"));
        });
        assert!(stats.errors() >= 3, "{} errors", stats.errors());
    }
}
