//! Orders certificates from a CA on loopback that is slow, refuses names, or sends nonsense.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use super::*;
use crate::acme::schedule::MAX_RETRY_AFTER;

const NAME: &str = "shop.example.com";

/// The behaviour of the CA, and what it was asked for.
#[derive(Default)]
struct Ca {
    directory: Option<Value>,
    /// If set, finalized orders are being processed, and have this `Retry-After`.
    retry_after: Option<String>,
    is_down: bool,
    refuses_name: bool,
    /// The accounts up to this number are deactivated.
    deactivated: u32,
    accounts: u32,
    orders: u32,
    is_finalized: bool,
}

impl Ca {
    /// The status, further header lines and the body of the response.
    fn respond(&mut self, url: &str, path: &str) -> (u16, String, String) {
        let unauthorized =
            json!({"type": "urn:ietf:params:acme:error:unauthorized", "status": 403});
        let is_deactivated = self.accounts <= self.deactivated;

        let body = match path {
            _ if self.is_down => return (503, String::new(), String::new()),
            "/directory" => self.directory.clone().unwrap_or_else(|| {
                json!({
                    "newNonce": format!("{url}/nonce"),
                    "newAccount": format!("{url}/new-account"),
                    "newOrder": format!("{url}/new-order"),
                })
            }),
            "/nonce" => return (200, String::new(), String::new()),
            "/new-account" => {
                self.accounts += 1;
                return (201, format!("Location: {url}/account\r\n"), "{}".into());
            }
            _ if is_deactivated || path == "/new-order" && self.refuses_name => {
                return (403, String::new(), unauthorized.to_string());
            }
            "/account" => json!({"status": "valid"}),
            "/authorization" => {
                let identifier = json!({"type": "dns", "value": NAME});
                json!({"status": "valid", "identifier": identifier, "challenges": []})
            }
            "/certificate" => {
                let signed = rcgen::generate_simple_self_signed([NAME.to_owned()]).unwrap();
                return (200, String::new(), signed.cert.pem());
            }
            _ => return self.order(url, path),
        };
        (200, String::new(), body.to_string())
    }

    fn order(&mut self, url: &str, path: &str) -> (u16, String, String) {
        self.orders += u32::from(path == "/new-order");
        self.is_finalized = path == "/finalize" || path == "/order" && self.is_finalized;

        let mut headers = format!("Location: {url}/order\r\n");
        let status = match (self.is_finalized, &self.retry_after) {
            (false, _) => "ready",
            (true, None) => "valid",
            (true, Some(delay)) => {
                headers += &format!("Retry-After: {delay}\r\n");
                "processing"
            }
        };

        let order = json!({
            "status": status,
            "authorizations": [format!("{url}/authorization")],
            "finalize": format!("{url}/finalize"),
            "certificate": format!("{url}/certificate"),
        });
        (200, headers, order.to_string())
    }
}

fn serve(mut stream: &TcpStream, url: &str, ca: &Mutex<Ca>) {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();

    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    reader.read_exact(&mut vec![0; length.map_or(0, |it| it.parse().unwrap())]).unwrap();

    let path = head[0].split(' ').nth(1).unwrap();
    let (status, headers, body) = ca.lock().unwrap().respond(url, path);
    let length = body.len();
    let head = format!("HTTP/1.1 {status} X\r\nReplay-Nonce: n\r\nContent-Length: {length}\r\n");
    stream.write_all(format!("{head}{headers}\r\n{body}").as_bytes()).unwrap();
}

/// An issuer with its state, and the CA that it uses.
struct Fixture {
    issuer: Issuer,
    state: Mutex<AcmeState>,
    ca: Arc<Mutex<Ca>>,
}

impl Fixture {
    fn new(ca: Ca) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let settings = AcmeSettings {
            email: "a@example.com".into(),
            directory: format!("{url}/directory"),
            trusted: Arc::new(|| Err(String::new())),
            dns_hook: None,
            external_account: None,
            has_http: true,
        };

        let ca = Arc::new(Mutex::new(ca));
        let served = ca.clone();
        std::thread::spawn(move || {
            listener.incoming().for_each(|stream| serve(&stream.unwrap(), &url, &served));
        });

        let runtime = crate::runtime::start_runtime("acme-test").unwrap();
        Self { issuer: Issuer::new(settings, runtime), state: Mutex::default(), ca }
    }

    fn ca(&self) -> MutexGuard<'_, Ca> {
        self.ca.lock().unwrap()
    }

    fn order(&self) -> Result<Certificate, OrderError> {
        self.issuer.order(NAME, ChallengeKind::Http, self)
    }

    #[track_caller]
    fn requested_delay(&self) -> Option<u64> {
        match self.order() {
            Err(OrderError::Unavailable { retry_after, .. }) => retry_after,
            other => panic!("expected a temporary error: {:?}", other.map(drop)),
        }
    }
}

impl AcmeStore for Fixture {
    fn state(&self) -> Arc<AcmeState> {
        Arc::new(self.state.lock().unwrap().clone())
    }

    fn commit(&self, change: AcmeChange) -> Result<(), OrderError> {
        self.state.lock().unwrap().apply(change);
        Ok(())
    }

    fn is_leader(&self) -> bool {
        true
    }
}

#[test]
fn a_directory_with_an_invalid_url_fails_the_order() {
    let url = "http://127.0.0.1/Web Server";

    for directory in [
        json!({"newNonce": url, "newAccount": url, "newOrder": url}),
        json!([url, url, url, null, null, null, null, {}]),
    ] {
        let fixture = Fixture::new(Ca { directory: Some(directory), ..Ca::default() });

        let error = fixture.order().map(drop).unwrap_err();
        assert!(error.to_string().contains("newNonce"), "{error}");
    }
}

#[test]
fn an_absurd_retry_after_is_limited() {
    let fixture = Fixture::new(Ca { retry_after: Some(u64::MAX.to_string()), ..Ca::default() });

    assert_eq!(fixture.requested_delay(), Some(MAX_RETRY_AFTER));
}

#[test]
fn a_slow_ca_gets_only_one_order() {
    let fixture = Fixture::new(Ca { retry_after: Some("150".into()), ..Ca::default() });
    assert_eq!(fixture.requested_delay(), Some(150));

    fixture.ca().is_down = true;
    assert_eq!(fixture.requested_delay(), None);

    fixture.ca().is_down = false;
    fixture.ca().retry_after = None;
    assert!(fixture.order().is_ok());
    assert_eq!(fixture.ca().orders, 1);
}

#[test]
fn only_a_deactivated_account_is_replaced() {
    let fixture = Fixture::new(Ca { refuses_name: true, ..Ca::default() });
    assert!(matches!(fixture.order(), Err(OrderError::Rejected(_))));
    assert_eq!(fixture.ca().accounts, 1);

    fixture.ca().refuses_name = false;
    fixture.ca().deactivated = 1;
    assert!(fixture.order().is_ok());
    assert_eq!(fixture.ca().accounts, 2);
}
