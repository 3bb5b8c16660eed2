//! An in-process DNS server whose records a test can change at any time.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};

/// A DNS record, or an injected failure.
#[derive(Clone, Debug)]
pub enum Record {
    Address(IpAddr),
    /// An SRV record: port and target host.
    Service(u16, String),
    /// The server responds with SERVFAIL.
    Failure,
}

/// A DNS server that runs until the test process exits.
pub struct DnsServer {
    pub addr: SocketAddr,
    records: Arc<Mutex<HashMap<String, Vec<Record>>>>,
}

impl DnsServer {
    pub fn start() -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("bind a DNS server");
        let addr = socket.local_addr().expect("its address");
        let records: Arc<Mutex<HashMap<String, Vec<Record>>>> = Arc::default();
        let ours = records.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut bytes) {
                let response = response(&bytes[..len], &ours.lock().expect("records"));
                let _ = socket.send_to(&response, from);
            }
        });
        Self { addr, records }
    }

    /// Replaces the records of `name`. They are served with a TTL of one second.
    pub fn set(&self, name: &str, records: &[Record]) {
        self.records.lock().expect("records").insert(name.into(), records.to_vec());
    }

    /// Replaces the records of `name` with A or AAAA records for `addresses`.
    pub fn point(&self, name: &str, addresses: &[&str]) {
        let address = |text: &&str| Record::Address(text.parse().expect("an address"));
        self.set(name, &addresses.iter().map(address).collect::<Vec<_>>());
    }
}

fn encoded(name: &str) -> Vec<u8> {
    let label = |label: &str| [&[label.len() as u8], label.as_bytes()].concat();
    let mut bytes: Vec<u8> = name.split('.').flat_map(label).collect();
    bytes.push(0);
    bytes
}

fn response(question: &[u8], known: &HashMap<String, Vec<Record>>) -> Vec<u8> {
    let (mut at, mut labels) = (12, Vec::new());
    while question[at] != 0 {
        let end = at + 1 + usize::from(question[at]);
        labels.push(String::from_utf8_lossy(&question[at + 1..end]).into_owned());
        at = end;
    }
    let kind = u16::from_be_bytes([question[at + 1], question[at + 2]]);
    let mut response = question.to_vec();
    (response[2], response[3]) = (0x81, 0x80);
    let Some(records) = known.get(&labels.join(".")) else {
        response[3] |= 3; // NXDOMAIN
        return response;
    };
    let mut count = 0;
    for record in records {
        let (its, data) = match record {
            Record::Address(IpAddr::V4(ip)) => (1, ip.octets().to_vec()),
            Record::Address(IpAddr::V6(ip)) => (28, ip.octets().to_vec()),
            Record::Service(port, host) => {
                (33, [&[0, 1, 0, 1][..], &port.to_be_bytes(), &encoded(host)].concat())
            }
            Record::Failure => {
                response[3] |= 2; // SERVFAIL
                return response;
            }
        };
        if its == kind {
            count += 1;
            response.extend_from_slice(&[0xc0, 12]);
            response.extend_from_slice(&its.to_be_bytes());
            response.extend_from_slice(&[0, 1, 0, 0, 0, 1]);
            response.extend_from_slice(&(data.len() as u16).to_be_bytes());
            response.extend_from_slice(&data);
        }
    }
    response[7] = count;
    response
}
