//! Tests that HTTP/2 proxying neither allocates nor waits on a futex in steady state. One proxy
//! multiplexes requests to a second one, and both are measured.

use std::net::TcpStream;

use driver::DriverKind;

use super::counting::{alone, during};
use super::proxy::{Server, load};

#[test]
#[ignore = "ci: slow"]
fn streams_allocate_nothing_on_either_side() {
    let _turn = alone();
    let inner = Server::start(DriverKind::Epoll);
    let outer = Server::in_front_of(DriverKind::Epoll, inner.http, true);
    let mut clients = [(); 10].map(|()| TcpStream::connect(outer.http).unwrap());
    // Buffers and tables grow at first.
    let mut windows = Vec::new();
    while !windows.ends_with(&[(0, 0); 3]) {
        windows.push(during(|| load(&mut clients, 5, 1)));
        assert!(windows.len() < 100, "allocations never end: {windows:?}");
    }
}
