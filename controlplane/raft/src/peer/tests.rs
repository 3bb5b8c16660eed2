//! Tests of authentication and RPCs between nodes on loopback.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::token::TokenError;
use super::*;

const LIMIT: Duration = Duration::from_secs(30);

/// A test service that responds with the caller's node ID and the request body.
struct Echo;

impl Service for Echo {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        async move {
            match call {
                0 => Ok([format!("{:?} ", caller.node).into_bytes(), body].concat()),
                2 => Err(CallRejection::Removed("gone".into())),
                _ => Err("no".into()),
            }
        }
        .boxed()
    }
}

pub(crate) fn identity(authority: &Authority, node: u64) -> Identity {
    let key = NodeKey::create().unwrap();
    let (certificate, until_ms) = authority.sign(node, &key.public()).unwrap();
    let authorities = vec![authority.certificate().to_vec()];
    Identity { node, authorities, certificate, until_ms, key: key.to_der() }
}

pub(crate) fn endpoint(authority: &Authority, node: u64) -> Arc<Endpoint> {
    let endpoint = Endpoint::default();
    endpoint.identify(&identity(authority, node)).unwrap();
    Arc::new(endpoint)
}

#[test]
fn only_members_and_joining_nodes_get_responses() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let authority = Authority::create().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let services: Services = HashMap::from([(3, Arc::new(Echo) as Arc<dyn Service>)]);
        tokio::spawn(serve(listener, endpoint(&authority, 1), Arc::new(services)));

        let mut member = Peer::new(endpoint(&authority, 2), 1, &address);
        for _ in 0..2 {
            assert_eq!(member.call(3, 0, b"hello", LIMIT).await.unwrap(), b"Some(2) hello");
        }
        let refused = member.call(3, 1, b"", LIMIT).await.unwrap_err();
        assert_eq!((refused.kind(), refused.to_string()), (io::ErrorKind::Other, "no".into()));
        let removed = member.call(3, 2, b"", LIMIT).await.unwrap_err();
        assert!(is_removed(&removed) && !is_removed(&refused));
        assert_eq!((removed.kind(), removed.to_string()), (io::ErrorKind::Other, "gone".into()));
        let absent = member.call(9, 0, b"", LIMIT).await.unwrap_err();
        assert!(absent.to_string().contains("no service 9"));

        // A wrong node number, and a certificate of another cluster.
        assert!(
            Peer::new(endpoint(&authority, 2), 5, &address).call(3, 0, b"", LIMIT).await.is_err()
        );
        let other = Authority::create().unwrap();
        assert!(Peer::new(endpoint(&other, 2), 1, &address).call(3, 0, b"", LIMIT).await.is_err());

        let known = JoinToken::create(&authority, 0).authority;
        let response = call_before_joining(&address, known, (3, 0), b"x", LIMIT).await.unwrap();
        assert_eq!(response, b"None x");
        let unknown = JoinToken::create(&other, 0).authority;
        assert!(call_before_joining(&address, unknown, (3, 0), b"x", LIMIT).await.is_err());
        let long = vec![0; 5_000];
        assert!(call_before_joining(&address, known, (3, 0), &long, LIMIT).await.is_err());
    });
}

#[test]
fn tokens_are_valid_for_one_day_and_one_cluster() {
    const HOUR: u64 = 3_600_000;
    let authority = Authority::create().unwrap();
    let token = JoinToken::create(&authority, 100 * HOUR);
    let read: JoinToken = token.to_string().parse().unwrap();
    assert!(read == token);
    assert_eq!(read.check(&authority, 124 * HOUR), Ok(()));
    assert_eq!(read.check(&authority, 125 * HOUR), Err(TokenError::Expired));
    assert_eq!(read.check(&authority, 73 * HOUR), Err(TokenError::Premature));
    assert_eq!(read.check(&Authority::create().unwrap(), 100 * HOUR), Err(TokenError::Unknown));
    let mut changed = token.to_string();
    changed.replace_range(0..8, "ffffffff");
    let changed: JoinToken = changed.parse().unwrap();
    assert_eq!(changed.check(&authority, 100 * HOUR), Err(TokenError::Unknown));
    assert!("abc".parse::<JoinToken>().is_err() && "é".repeat(52).parse::<JoinToken>().is_err());
}

/// A test service that responds after a delay, like a distant node.
struct Slow(tokio::sync::mpsc::UnboundedSender<Vec<u8>>);

impl Service for Slow {
    fn respond(
        &self,
        _: Caller,
        _: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        self.0.send(body).unwrap();
        tokio::time::sleep(Duration::from_millis(400)).map(|()| Ok(Vec::new())).boxed()
    }
}

#[test]
fn an_abandoned_raft_call_still_connects_and_is_delivered() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let authority = Authority::create().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
        let services: Services = HashMap::from([(3, Arc::new(Slow(sender)) as Arc<dyn Service>)]);
        tokio::spawn(serve(listener, endpoint(&authority, 1), Arc::new(services)));
        let pool = Arc::new(crate::pool::Pool::new(endpoint(&authority, 2), 1, &address, 3));
        assert!(pool.call(0, b"vote".into()).now_or_never().is_none());
        assert_eq!(tokio::time::timeout(LIMIT, received.recv()).await.unwrap().unwrap(), b"vote");
    });
}

#[tokio::test]
async fn only_the_receiver_limits_the_length_of_a_message() {
    let boundary = u32::MAX as usize;

    for (length, encoded_bytes) in
        [(600 << 20, 4), (boundary - 1, 4), (boundary, 12), (5 << 30, 12)]
    {
        let mut encoded = Vec::new();
        put_length(length, &mut encoded);
        assert_eq!(encoded.len(), encoded_bytes);
        assert_eq!(read_length(&mut &encoded[..], u64::MAX).await.unwrap(), length as u64);

        let limited = read_length(&mut &encoded[..4], MAX_RESPONSE_BYTES).await;
        assert_eq!(limited.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
