//! Tests of lookups against a DNS server on loopback.

use std::sync::{Arc, Mutex};

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::Record;

use super::*;

type Zone = HashMap<String, Result<Vec<RData>, ResponseCode>>;

struct Fixture {
    zone: Arc<Mutex<Zone>>,
    lookup: Lookup,
    runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn new() -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let lookup = Lookup::new(vec![socket.local_addr().unwrap()]);
        let zone: Arc<Mutex<Zone>> = Arc::default();
        let served = zone.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut bytes) {
                let request = Message::from_vec(&bytes[..len]).unwrap();
                let response = respond(&request, &served.lock().unwrap());
                socket.send_to(&response.to_vec().unwrap(), from).unwrap();
            }
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { zone, lookup, runtime }
    }

    fn set(&self, name: &str, records: Result<Vec<RData>, ResponseCode>) {
        self.zone.lock().unwrap().insert(format!("{name}."), records);
    }

    /// Resolves `name`, and returns the last IPv4 octet, the port and the weight of each
    /// non-fallback address.
    fn resolve(&mut self, name: &str) -> Result<Vec<(u8, Option<u16>, u32)>, LookupError> {
        let conf = ResolvConf::parse(b"search prod.test test");
        let (answer, _) = self.runtime.block_on(self.lookup.resolve_with(conf, name))?;
        let short = |address: &NamedAddress| match address.ip {
            IpAddr::V4(ip) => (ip.octets()[3], address.port, address.weight),
            IpAddr::V6(ip) => panic!("{ip}"),
        };
        Ok(answer.first.iter().map(short).collect())
    }
}

fn respond(request: &Message, zone: &Zone) -> Message {
    let query = request.queries[0].clone();
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    match zone.get(&query.name().to_ascii()) {
        None => response.metadata.response_code = ResponseCode::NXDomain,
        Some(Err(code)) => response.metadata.response_code = *code,
        Some(Ok(records)) => {
            let wanted = records.iter().filter(|data| data.record_type() == query.query_type());
            let record = |data: &RData| Record::from_rdata(query.name().clone(), 1, data.clone());
            response.add_answers(wanted.map(record));
        }
    }
    response.add_query(query);
    response
}

fn host(n: u8) -> RData {
    IpAddr::from([127, 0, 0, n]).into()
}

fn srv(priority: u16, weight: u16, port: u16, target: &str) -> RData {
    RData::SRV(SRV::new(priority, weight, port, Name::from_ascii(target).unwrap()))
}

#[test]
fn a_server_failure_does_not_move_a_name_down_the_search_list() {
    let mut dns = Fixture::new();
    dns.set("db.prod.test", Ok(vec![host(1)]));
    dns.set("db.test", Ok(vec![host(2)]));
    assert_eq!(dns.resolve("db"), Ok(vec![(1, None, 1)]));
    dns.set("db.prod.test", Err(ResponseCode::ServFail));
    assert!(dns.resolve("db").unwrap_err().to_string().contains("SERVFAIL"));
    dns.set("db.prod.test", Err(ResponseCode::NXDomain));
    assert_eq!(dns.resolve("db"), Ok(vec![(2, None, 1)]));
}

#[test]
fn the_search_continues_after_nodata_and_after_a_domain_that_never_worked() {
    for first in [Ok(Vec::new()), Err(ResponseCode::ServFail)] {
        let mut dns = Fixture::new();
        dns.set("api.prod.test", first);
        dns.set("api.test", Ok(vec![host(2)]));
        assert_eq!(dns.resolve("api"), Ok(vec![(2, None, 1)]));
    }
}

#[test]
fn srv_targets_have_weights_and_survive_a_failed_lookup() {
    let mut dns = Fixture::new();
    let records = [srv(0, 9, 80, "a.test."), srv(0, 1, 81, "b.test."), srv(1, 5, 82, "a.test.")];
    dns.set("_http._tcp.web.test", Ok(records.into()));
    dns.set("a.test", Ok(vec![host(1)]));
    dns.set("b.test", Ok(vec![host(2), host(3)]));
    let expected = vec![(1, Some(80), 9 << 10), (2, Some(81), 1 << 9), (3, Some(81), 1 << 9)];
    assert_eq!(dns.resolve("_http._tcp.web.test"), Ok(expected.clone()));
    dns.set("a.test", Err(ResponseCode::ServFail));
    assert_eq!(dns.resolve("_http._tcp.web.test"), Ok(expected));
}

#[test]
fn ipv6_is_in_reserve_beside_ipv4() {
    let families = |texts: &[&str]| {
        let ips: Vec<IpAddr> = texts.iter().map(|text| text.parse().unwrap()).collect();
        let Answer { first, reserve } = by_family(&ips, None, 1).sorted();
        [first, reserve].map(|list| Vec::from_iter(list.iter().map(|it| it.ip.to_string())))
    };
    assert_eq!(
        families(&["::1", "10.0.0.2", "10.0.0.1"]),
        [&["10.0.0.1", "10.0.0.2"][..], &["::1"]]
    );
    assert_eq!(families(&["fd00::1"]), [&["fd00::1"][..], &[]]);
}
