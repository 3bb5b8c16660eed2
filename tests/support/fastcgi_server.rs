//! A FastCGI backend whose scripts are functions of a test.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;

/// A running backend that stops on drop.
pub struct FastCgiServer {
    pub addr: SocketAddr,
    is_stopping: Arc<AtomicBool>,
}

/// One request, and the streams of its script.
pub struct Script {
    stream: TcpStream,
    parameters: HashMap<String, String>,
}

impl FastCgiServer {
    /// Calls `run` for each request, on a thread of its own.
    pub fn start(run: impl Fn(&mut Script) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind the backend");
        let server =
            Self { addr: listener.local_addr().expect("bound"), is_stopping: Arc::default() };

        let is_stopping = server.is_stopping.clone();
        let run = Arc::new(run);
        std::thread::spawn(move || {
            let streams = listener.incoming().take_while(|_| !is_stopping.load(Ordering::SeqCst));
            for stream in streams.flatten() {
                let run = run.clone();
                std::thread::spawn(move || {
                    let mut script = Script::read(stream)?;
                    run(&mut script)?;
                    script.write_record(END_REQUEST, &[0; 8])
                });
            }
        });
        server
    }
}

impl Drop for FastCgiServer {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr); // wakes the acceptor
    }
}

impl Script {
    /// Reads a request up to the end of its body, which is dropped.
    fn read(mut stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;

        let mut encoded = Vec::new();
        loop {
            let mut header = [0; 8];
            stream.read_exact(&mut header)?;
            let len = usize::from(u16::from_be_bytes([header[4], header[5]]));
            let mut content = vec![0; len + usize::from(header[6])];
            stream.read_exact(&mut content)?;

            match header[1] {
                PARAMS => encoded.extend_from_slice(&content[..len]),
                STDIN if len == 0 => return Ok(Self { stream, parameters: decode(&encoded) }),
                _ => {}
            }
        }
    }

    /// The value of a parameter. Empty if the request lacks it.
    pub fn parameter(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    pub fn print(&mut self, text: &str) -> io::Result<()> {
        self.write_record(STDOUT, text.as_bytes())
    }

    pub fn log(&mut self, text: &str) -> io::Result<()> {
        self.write_record(STDERR, text.as_bytes())
    }

    fn write_record(&mut self, kind: u8, content: &[u8]) -> io::Result<()> {
        let [high, low] = u16::try_from(content.len()).expect("one record").to_be_bytes();
        self.stream.write_all(&[&[1, kind, 0, 1, high, low, 0, 0], content].concat())
    }
}

fn decode(mut encoded: &[u8]) -> HashMap<String, String> {
    let mut parameters = HashMap::new();
    while !encoded.is_empty() {
        let name_len = take_length(&mut encoded);
        let value_len = take_length(&mut encoded);

        let [name, value] = [name_len, value_len].map(|len| {
            String::from_utf8_lossy(encoded.split_off(..len).expect("a whole pair")).into_owned()
        });
        parameters.insert(name, value);
    }
    parameters
}

/// A length has one byte, or four if its first bit is set.
fn take_length(encoded: &mut &[u8]) -> usize {
    let width = if encoded[0] < 0x80 { 1 } else { 4 };
    let bytes = encoded.split_off(..width).expect("a whole length");

    bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)) & 0x7fff_ffff
}
