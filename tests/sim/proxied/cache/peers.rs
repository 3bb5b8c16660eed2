//! The clients and the backend of the response cache's simulation.

use driver::sim::{Net, Read, Rng};
use support::http::header;

use super::model::{Fetch, Model, URLS, body, number};

/// One end of a connection.
#[derive(Default)]
pub(super) struct Peer {
    pub(super) link: usize,
    input: Vec<u8>,
    /// For a client, the index of its request that awaits a response. For a backend, the index of
    /// the request for which it has not sent response headers yet.
    pub(super) open: Option<usize>,
    output: Vec<u8>,
    /// The length of the response body that the backend is sending. Once only this many bytes
    /// remain in `output`, the headers have been sent.
    body_len: usize,
    is_cut: bool,
}

/// Splits a message after its head, if that is complete.
fn split(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (head, rest) = bytes.split_at(bytes.windows(4).position(|it| it == b"\r\n\r\n")? + 4);
    Some((str::from_utf8(head).unwrap(), rest))
}

/// The body of a response, if it is complete.
fn decode(head: &str, mut rest: &[u8]) -> Option<Vec<u8>> {
    if let Some(len) = number(head, "content-length") {
        return (rest.len() >= len).then(|| rest.into());
    }
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|it| it == b"\r\n")?;
        let len = usize::from_str_radix(str::from_utf8(&rest[..end]).unwrap(), 16).unwrap();
        body.extend_from_slice(rest.get(end + 2..end + 2 + len)?);
        rest = rest.get(end + len + 4..)?;
        if len == 0 {
            return Some(body);
        }
    }
}

impl Peer {
    pub(super) fn new(link: usize) -> Self {
        Self { link, ..Self::default() }
    }

    /// Makes a simulated client read its response. Returns whether its connection is still open.
    pub(super) fn read_response(
        &mut self,
        net: &mut Net,
        max: usize,
        model: &mut Model,
        step: u64,
        has_faults: bool,
    ) -> bool {
        let is_open = net.read(self.link, max, &mut self.input) == Read::Open;
        if let Some((head, rest)) = split(&self.input)
            && let Some(body) = decode(head, rest)
        {
            let own = self.open.take().expect("a response has a request");
            match &head[9..12] {
                "200" => model.check(own, head, &body, step),
                _ => assert!(has_faults, "an error without a fault: {head}"),
            }
            self.input.clear();
        }
        assert!(is_open || has_faults || self.open.is_none(), "a response is cut without a fault");
        is_open
    }

    /// Makes the simulated backend read a request, or send more of its response. Returns whether
    /// its connection is still open.
    pub(super) fn serve(
        &mut self,
        net: &mut Net,
        rng: &mut Rng,
        model: &mut Model,
        step: u64,
        has_faults: bool,
    ) -> bool {
        let is_open = net.read(self.link, usize::MAX, &mut self.input) == Read::Open;
        if is_open && let Some((head, _)) = split(&self.input) {
            let (head, body_len) = (head.to_owned(), [0, 20, 3_000, 20_000][rng.below(4)]);
            self.open = Some(model.fetches.len());
            model.fetches.push(Fetch {
                request: number(&head, "x-request").unwrap(),
                step,
                responded: None,
                body_len,
            });
            self.prepare(&head, rng, model, has_faults);
            self.input.clear();
            return true;
        }
        let len = self.output.len().min(1 + rng.below(9_000));
        self.output.drain(..if is_open { net.write(self.link, &self.output[..len]) } else { 0 });
        if let Some(fetch) = self.open.take_if(|_| self.output.len() <= self.body_len || !is_open) {
            model.fetches[fetch].responded = Some((step, net.now().mono));
        }
        let stays_open = is_open && !(self.is_cut && self.output.is_empty());
        if !stays_open {
            net.finish(self.link);
        }
        stays_open
    }

    fn prepare(&mut self, request: &str, rng: &mut Rng, model: &Model, has_faults: bool) {
        let n = model.fetches.len() - 1;
        let caching = URLS[model.requests[model.fetches[n].request].url].0;
        let data = body(n, model.fetches[n].body_len);
        let common = format!("X-Fetch: {n}\r\nETag: \"{n}\"\r\n{caching}");
        let (head, rest) = match rng.below(10) {
            0 if has_faults => ("503 X\r\nContent-Length: 0".into(), Vec::new()),
            0..5 if header(request, "if-none-match").is_some() => {
                (format!("304 X\r\nX-Fetch: {n}\r\n{caching}"), Vec::new())
            }
            0..8 => (format!("200 X\r\n{common}\r\nContent-Length: {}", data.len()), data),
            _ => {
                let chunks = data.chunks(1_500).chain([&[][..]]);
                let framed = chunks
                    .map(|it| [format!("{:x}\r\n", it.len()).as_bytes(), it, b"\r\n"].concat());
                (
                    format!("200 X\r\n{common}\r\nTransfer-Encoding: chunked"),
                    framed.flatten().collect(),
                )
            }
        };
        self.output = [format!("HTTP/1.1 {head}\r\n\r\n").as_bytes(), &rest].concat();
        self.is_cut = has_faults && rng.below(12) == 0;
        let missing = if self.is_cut { 1 + rng.below(self.output.len()) } else { 0 };
        self.output.truncate(self.output.len() - missing);
        self.body_len = rest.len().saturating_sub(missing);
    }
}
