//! The DNS server of a transparent sidecar. It answers for Services, and forwards other queries.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use documents::light_member::MemberName;
use hickory_resolver::proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_resolver::proto::rr::{RData, Record, RecordType};
use net::dns::ResolvConf;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::{Snapshot, View};

const TTL_SECONDS: u32 = 30;
const MAX_MESSAGE_BYTES: usize = 4_096;
/// Maximum number of DNS queries in flight to one upstream server. A further one replaces the oldest,
/// so that a zone without responses cannot block the others.
const MAX_FORWARDED: usize = 256;
/// The longest timeout that resolv.conf(5) allows, so that the client gives up first.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which the next server is asked, too, if the client's choice is unknown.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(1_500);
const FIRST_VIEW_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The loopback network of [`chosen_server_mark`].
const MARK_NETWORK: [u8; 3] = [127, 240, 53];

/// The servers in `/etc/resolv.conf`.
pub fn name_servers() -> Vec<SocketAddr> {
    ResolvConf::read().servers
}

/// The source address that interception gives the queries for entry `index` of [`name_servers`]. A
/// redirect hides the destination of a datagram, so this tells the sidecar which server to ask.
pub fn chosen_server_mark(index: u8) -> Ipv4Addr {
    let [a, b, c] = MARK_NETWORK;
    Ipv4Addr::new(a, b, c, index)
}

/// The inverse of [`chosen_server_mark`].
fn chosen_server(client: SocketAddr) -> Option<u8> {
    let IpAddr::V4(ip) = client.ip() else { return None };
    let [network @ .., index] = ip.octets();
    (network == MARK_NETWORK).then_some(index)
}

pub(super) async fn serve(
    socket: Arc<UdpSocket>,
    namespace: String,
    mut snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
) {
    // A server that is down must not take the slots of the others.
    let mut forwarded = HashMap::<Option<u8>, VecDeque<AbortHandle>>::new();
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    // Wait for the first view, so that a program that starts with the sidecar gets no false
    // NXDOMAIN.
    let _ = timeout(FIRST_VIEW_TIMEOUT, snapshots.wait_for(Option::is_some)).await;

    loop {
        let Ok((len, client)) = socket.recv_from(&mut buffer).await else { continue };
        let query = Message::from_vec(&buffer[..len]).ok();
        let Some(query) = query.filter(|it| it.metadata.message_type == MessageType::Query) else {
            continue;
        };

        let snapshot = snapshots.borrow().clone();
        if let Some(response) = snapshot.and_then(|it| answer(&query, &it.view, &namespace)) {
            reply(&socket, client, &response).await;
            continue;
        }

        let mut servers = name_servers();
        let chosen = chosen_server(client).filter(|it| usize::from(*it) < servers.len());
        if let Some(index) = chosen {
            servers = vec![servers[usize::from(index)]];
        }

        let open = forwarded.entry(chosen).or_default();
        open.retain(|task| !task.is_finished());
        if open.len() >= MAX_FORWARDED
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }

        let socket = socket.clone();
        let bytes = buffer[..len].into();
        let task = tokio::spawn(async move {
            match timeout(FORWARD_TIMEOUT, forward(bytes, servers)).await {
                Ok(Some(response)) => drop(socket.send_to(&response, client).await),
                _ => reply(&socket, client, &response(&query, ResponseCode::ServFail)).await,
            }
        });
        open.push_back(task.abort_handle());
    }
}

/// Resolves a fully qualified lowercase name to its Service.
fn service_of(name: &str, namespace: &str) -> Option<MemberName> {
    match name.trim_end_matches('.').split('.').collect::<Vec<_>>()[..] {
        [name] => MemberName::new(namespace, name).ok(),
        [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] => {
            MemberName::new(namespace, name).ok()
        }
        _ => None,
    }
}

/// Builds the response to a query for a Service's name. Record types other than A get an empty
/// response.
fn answer(query: &Message, view: &View, namespace: &str) -> Option<Message> {
    let [question] = &query.queries[..] else { return None };
    let service = service_of(&question.name.to_ascii().to_ascii_lowercase(), namespace)?;
    let IpAddr::V4(address) = view.services.get(&service)?.virtual_ip? else { return None };
    let mut response = response(query, ResponseCode::NoError);
    response.metadata.authoritative = true;
    if question.query_type == RecordType::A {
        let data = RData::A(address.into());
        response.add_answer(Record::from_rdata(question.name.clone(), TTL_SECONDS, data));
    }
    Some(response)
}

fn response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::error_msg(query.metadata.id, OpCode::Query, code);
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.add_queries(query.queries.iter().cloned());
    response
}

async fn reply(socket: &UdpSocket, client: SocketAddr, response: &Message) {
    if let Ok(bytes) = response.to_vec() {
        let _ = socket.send_to(&bytes, client).await; // the client repeats its query
    }
}

/// Forwards a DNS query unchanged, to one server after another until one resolves it. The client
/// retries it over TCP itself if the response is truncated.
async fn forward(query: Arc<[u8]>, servers: Vec<SocketAddr>) -> Option<Vec<u8>> {
    let mut servers = servers.into_iter();
    let mut pending = JoinSet::new();
    let mut failure = None;

    loop {
        if let Some(server) = servers.next() {
            pending.spawn(ask(server, query.clone()));
        }

        match timeout(NEXT_SERVER_DELAY, pending.join_next()).await {
            Ok(Some(Ok(Ok(response)))) if is_server_failure(&response) => failure = Some(response),
            Ok(Some(Ok(Ok(response)))) => return Some(response),
            Ok(None) => return failure,
            Ok(Some(_)) | Err(_) => {}
        }
    }
}

async fn ask(server: SocketAddr, query: Arc<[u8]>) -> std::io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;

    let mut response = vec![0; MAX_MESSAGE_BYTES];
    let len = socket.recv(&mut response).await?;
    response.truncate(len);
    Ok(response)
}

/// Whether a response has a code after which resolvers ask their next server.
fn is_server_failure(response: &[u8]) -> bool {
    const CODES: [ResponseCode; 3] =
        [ResponseCode::ServFail, ResponseCode::NotImp, ResponseCode::Refused];
    response.get(3).is_some_and(|flags| CODES.iter().any(|code| code.low() == flags & 0x0f))
}

#[cfg(test)]
mod tests {
    use super::service_of;

    #[test]
    fn only_names_of_the_mesh_are_answered() {
        let service = |name| service_of(name, "shop").map(|service| service.to_string());
        assert_eq!(service("api.").as_deref(), Some("shop/api"));
        assert_eq!(service("db.team.svc.cluster.local.").as_deref(), Some("team/db"));
        for name in [".", "api.shop.", "api.example.com.", "a.b.svc.example.com."] {
            assert_eq!(service(name), None, "{name}");
        }
    }
}
