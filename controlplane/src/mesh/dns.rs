//! The DNS server of a transparent sidecar. It answers for Services, and forwards other queries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use documents::light_member::MemberName;
use hickory_resolver::proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_resolver::proto::rr::{RData, Record, RecordType};
use net::dns::ResolvConf;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::{Snapshot, View};

const TTL_SECONDS: u32 = 30;
const MAX_MESSAGE_BYTES: usize = 4_096;
/// Maximum number of DNS queries in flight to upstream servers. Further queries get SERVFAIL.
const MAX_FORWARDED: usize = 256;
/// Timeout for one upstream DNS server. Shorter than the clients' timeout, so that they continue
/// with their search list.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The servers in `/etc/resolv.conf`.
pub fn name_servers() -> Vec<SocketAddr> {
    ResolvConf::read().servers
}

pub(super) async fn serve(
    socket: UdpSocket,
    namespace: String,
    mut snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
) {
    let (socket, slots) = (Arc::new(socket), Arc::new(Semaphore::new(MAX_FORWARDED)));
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    // Wait for the first view, so that a program that starts with the sidecar gets no false
    // NXDOMAIN.
    let _ = timeout(FORWARD_TIMEOUT, snapshots.wait_for(Option::is_some)).await;
    loop {
        let Ok((len, client)) = socket.recv_from(&mut buffer).await else { continue };
        let query = Message::from_vec(&buffer[..len]).ok();
        let Some(query) = query.filter(|it| it.metadata.message_type == MessageType::Query) else {
            continue;
        };
        let snapshot = snapshots.borrow().clone();
        let own = snapshot.and_then(|snapshot| answer(&query, &snapshot.view, &namespace));
        match (own, slots.clone().try_acquire_owned()) {
            (Some(response), _) => reply(&socket, client, &response).await,
            (None, Err(_)) => {
                reply(&socket, client, &response(&query, ResponseCode::ServFail)).await
            }
            (None, Ok(slot)) => {
                let (socket, bytes) = (socket.clone(), buffer[..len].to_vec());
                tokio::spawn(async move {
                    match forward(&bytes).await {
                        Some(response) => drop(socket.send_to(&response, client).await),
                        None => {
                            reply(&socket, client, &response(&query, ResponseCode::ServFail)).await
                        }
                    }
                    drop(slot);
                });
            }
        }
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

/// Forwards a DNS query upstream unchanged. The client retries it over TCP itself if the response
/// is truncated.
async fn forward(query: &[u8]) -> Option<Vec<u8>> {
    let ask = async |server: SocketAddr| {
        let any: IpAddr = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(server).await?;
        socket.send(query).await?;
        let mut response = vec![0; MAX_MESSAGE_BYTES];
        let len = socket.recv(&mut response).await?;
        response.truncate(len);
        std::io::Result::Ok(response)
    };
    for server in name_servers() {
        if let Ok(Ok(response)) = timeout(FORWARD_TIMEOUT, ask(server)).await {
            return Some(response);
        }
    }
    None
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
