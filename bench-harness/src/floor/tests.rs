//! Tests of the null servers over loopback.

use super::*;
use crate::options::LoadOptions;
use crate::plan::Plan;

/// Starts a server with canned replies on a free port. It runs until the test process exits.
fn start(kind: Kind) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || serve(&listener, &kind));
    address
}

fn ask(stream: &mut (impl Read + Write), request: &[u8], reply: &[u8]) {
    stream.write_all(request).unwrap();
    let mut seen = vec![0; reply.len()];
    stream.read_exact(&mut seen).unwrap();
    assert_eq!(seen, reply);
}

#[test]
fn null_servers_respond_directly_and_through_a_relay() {
    let server = start(Kind::Http { body_bytes: 4 });
    let relay = start(Kind::Relay { to: server, tls: None });
    let reply = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n0000";
    for address in [server, relay] {
        let mut clients = [(); 3].map(|()| TcpStream::connect(address).unwrap());
        for client in &mut clients {
            ask(client, b"GET / HTTP/1.1\r\n\r\n", reply);
            ask(client, b"GET / HTTP/1.1\r\nA: b\r\n\r\n", reply);
        }
    }
}

#[test]
fn a_relay_closes_both_sides() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = start(Kind::Relay { to: server.local_addr().unwrap(), tls: None });
    let client = TcpStream::connect(relay).unwrap();
    let (mut accepted, _) = server.accept().unwrap();
    drop(client);
    assert_eq!(accepted.read(&mut [0; 1]).unwrap(), 0);
}

#[test]
fn a_closing_relay_reuses_its_backend_connection() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = start(Kind::ClosingRelay { to: server.local_addr().unwrap() });
    let mut accepted = None;
    for _ in 0..3 {
        let mut client = TcpStream::connect(relay).unwrap();
        client.write_all(b"request").unwrap();
        let backend = accepted.get_or_insert_with(|| server.accept().unwrap().0);
        ask(backend, b"", b"request");
        backend.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        let response = io::read_to_string(client).unwrap();
        assert_eq!(response, "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n");
    }
}

#[test]
fn a_tls_relay_forwards_long_messages_in_both_directions() {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let pem = std::env::temp_dir().join(format!("corelane-floor-{}.pem", std::process::id()));
    std::fs::write(&pem, certified.cert.pem()).unwrap();
    assert!(tls_config(&pem).is_err(), "the key is missing");
    std::fs::write(&pem, certified.cert.pem() + &certified.signing_key.serialize_pem()).unwrap();
    let tls = Some(tls_config(&pem).unwrap());
    std::fs::remove_file(&pem).unwrap();

    let body_bytes = 1 << 20;
    let relay = start(Kind::Relay { to: start(Kind::Http { body_bytes }), tls });
    let url = Some(format!("https://{relay}/"));
    let options = LoadOptions { url, insecure: true, closed: true, ..LoadOptions::default() };
    let client_tls = Plan::new(&options).unwrap().tls.unwrap();
    let mut client = client_tls.wrap(Box::new(TcpStream::connect(relay).unwrap())).unwrap();
    let request = format!("GET / HTTP/1.1\r\nCookie: {}\r\n\r\n", "x".repeat(100_000));
    let response = Counter::http(body_bytes).replies(request.as_bytes()).unwrap().to_vec();
    for _ in 0..2 {
        ask(&mut client, request.as_bytes(), &response);
    }
}
