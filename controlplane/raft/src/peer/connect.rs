//! Connects to a name with several addresses, of which some may drop packets (RFC 8305).

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;

/// Time after which the next address is tried while earlier attempts go on (RFC 8305 section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Resolves `address`, and returns the first connection that is established. The caller sets the
/// timeout.
///
/// # Errors
/// If the name has no address, or the last error once all attempts have failed.
pub async fn connect(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut addresses = interleave_families(lookup_host(address).await?).into_iter();
    let mut attempts = Vec::new();
    loop {
        attempts.extend(addresses.next().map(|address| Box::pin(TcpStream::connect(address))));
        if attempts.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the name has no address"));
        }
        let finished = poll_fn(|cx| {
            for (index, attempt) in attempts.iter_mut().enumerate() {
                if let Poll::Ready(result) = attempt.as_mut().poll(cx) {
                    return Poll::Ready((index, result));
                }
            }
            Poll::Pending
        });
        let is_last = addresses.len() == 0;
        let finished =
            if is_last { Ok(finished.await) } else { timeout(ATTEMPT_DELAY, finished).await };
        match finished {
            Ok((_, Ok(stream))) => return Ok(stream),
            Ok((_, Err(error))) if is_last && attempts.len() == 1 => return Err(error),
            Ok((index, Err(_))) => drop(attempts.remove(index)),
            Err(_elapsed) => {}
        }
    }
}

/// Alternates between IPv6 and IPv4, beginning with the first address (RFC 8305 section 4).
fn interleave_families(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0_usize; 2];
    let mut addresses = addresses.peekable();
    let first_is_ipv6 = addresses.peek().is_some_and(SocketAddr::is_ipv6);
    let rank = |address: SocketAddr| {
        let family = usize::from(address.is_ipv6() != first_is_ipv6);
        counts[family] += 1;
        (counts[family], family, address)
    };
    let mut ranked: Vec<_> = addresses.map(rank).collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use tokio::net::TcpSocket;

    use super::*;

    fn peer(addresses: &[SocketAddr]) -> io::Result<SocketAddr> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let connected = async { timeout(Duration::from_secs(60), connect(addresses)).await };
        runtime.block_on(connected).expect("an address is tried")?.peer_addr()
    }

    /// A socket that holds a port and does not listen.
    fn refusing() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[test]
    fn silent_and_refusing_addresses_are_passed_over() {
        let [silent, open] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [silent_address, open_address] = [&silent, &open].map(|it| it.local_addr().unwrap());
        // A listener with a full queue drops further SYNs.
        rustix::net::listen(&silent, 0).unwrap();
        let _queued = std::net::TcpStream::connect(silent_address).unwrap();
        let mut is_queued = [rustix::event::PollFd::new(&silent, rustix::event::PollFlags::IN)];
        rustix::event::poll(&mut is_queued, None).unwrap();
        let (_socket, refused) = refusing();
        let addresses = [silent_address, refused, silent_address, open_address];
        assert_eq!(peer(&addresses).unwrap(), open_address);
    }

    #[test]
    fn it_fails_once_all_addresses_have_failed() {
        let (_socket, refused) = refusing();
        assert_eq!(peer(&[refused; 3]).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(peer(&[]).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn families_alternate_in_the_order_of_the_resolver() {
        let parse = |text: &'static str| text.split(' ').map(|it| it.parse().unwrap());
        let ordered = interleave_families(parse("[::3]:1 [::2]:1 [::1]:1 127.0.0.2:1 127.0.0.1:1"));
        let expected: Vec<SocketAddr> =
            parse("[::3]:1 127.0.0.2:1 [::2]:1 127.0.0.1:1 [::1]:1").collect();
        assert_eq!(ordered, expected);
    }
}
