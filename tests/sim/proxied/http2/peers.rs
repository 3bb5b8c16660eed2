//! Clients and echo backends for the simulated network. The HTTP/2 peers use the `h2` crate.
//!
//! They are futures that the test polls in rounds, so nothing here needs a waker or a runtime.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use dataplane::http::{
    self as h1, Body, BodyEvent, Fields, HeadLimits, HeadScan, Method, RequestInfo, Sender,
};
use driver::sim::{Net, Read};
use h2::{RecvStream, SendStream};
use hyper::body::Bytes;
use hyper::{HeaderMap, Response};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// A set of futures that are polled until they complete or the test ends.
#[derive(Clone, Default)]
pub(super) struct Tasks(Rc<RefCell<Vec<Task>>>);

impl Tasks {
    pub(super) fn spawn<T>(&self, task: impl Future<Output = T> + 'static) {
        self.0.borrow_mut().push(Box::pin(async { drop(task.await) }));
    }

    pub(super) fn poll_all(&self) {
        let mut tasks = self.0.take();
        tasks.retain_mut(|task| {
            task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
        });
        self.0.borrow_mut().splice(..0, tasks);
    }

    pub(super) fn clear(&self) {
        drop(self.0.take());
    }
}

/// The test's end of a simulated connection.
pub(super) struct Pipe(pub(super) Rc<RefCell<Net>>, pub(super) usize);

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut bytes = Vec::new();
        let state = self.0.borrow_mut().read(self.1, buffer.remaining(), &mut bytes);
        buffer.put_slice(&bytes);
        match state {
            Read::Open if bytes.is_empty() => Poll::Pending,
            Read::Reset if bytes.is_empty() => {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
            _ => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.0.borrow_mut().write(self.1, bytes) {
            0 => Poll::Pending,
            written => Poll::Ready(Ok(written)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().finish(self.1);
        Poll::Ready(Ok(()))
    }
}

/// Returns the bytes that an `h2` server sends after receiving `input`, without responding to any
/// request.
pub(super) fn h2_server_output(input: Vec<u8>) -> Vec<u8> {
    let (mut ours, theirs) = tokio::io::duplex(1 << 20);
    let mut output = Vec::new();
    let mut context = Context::from_waker(Waker::noop());
    let mut server = pin!(async {
        let (mut connection, mut requests) =
            (h2::server::handshake(theirs).await.unwrap(), Vec::new());
        while let Some(Ok(request)) = connection.accept().await {
            requests.push(request);
        }
    });
    assert!(pin!(ours.write_all(&input)).poll(&mut context).is_ready());
    let _ = (0..10).any(|_| server.as_mut().poll(&mut context).is_ready());
    let _ = pin!(ours.read_to_end(&mut output)).poll(&mut context);
    output
}

pub(super) async fn read_body(
    body: &mut RecvStream,
) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        bytes.extend(data);
    }
    Ok((bytes, body.trailers().await?))
}

pub(super) fn end_body(
    stream: &mut SendStream<Bytes>,
    trailers: Option<HeaderMap>,
) -> Result<(), h2::Error> {
    match trailers {
        Some(trailers) => stream.send_trailers(trailers),
        None => stream.send_data(Bytes::new(), true),
    }
}

/// An HTTP/2 backend that echoes the header `x-echo`, the body and the trailers. Sends GOAWAY after
/// `max_requests`.
pub(super) async fn h2_backend(
    pipe: Pipe,
    builder: h2::server::Builder,
    max_requests: usize,
    tasks: Tasks,
) -> Result<(), h2::Error> {
    let mut connection = builder.handshake::<_, Bytes>(pipe).await?;
    for served in 1.. {
        let Some((request, mut respond)) = connection.accept().await.transpose()? else { break };
        if served == max_requests {
            connection.graceful_shutdown();
        }
        tasks.spawn(async move {
            let (head, mut body) = request.into_parts();
            let (bytes, trailers) = read_body(&mut body).await?;
            let response = Response::builder().header("x-echo", &head.headers["x-echo"]).body(());
            let mut stream = respond.send_response(response.unwrap(), false)?;
            stream.send_data(bytes.into(), false)?;
            end_body(&mut stream, trailers)
        });
    }
    poll_fn(|context| connection.poll_closed(context)).await
}

/// An HTTP/1.1 connection that reads whole messages.
pub(super) struct Http1(pub(super) Pipe, pub(super) Vec<u8>);

impl Http1 {
    async fn fill(&mut self) -> Option<()> {
        self.1.reserve(1 << 16);
        self.0.read_buf(&mut self.1).await.ok().filter(|len| *len > 0).map(drop)
    }

    /// Reads a message and returns its `x-echo` value, body and trailer section.
    pub(super) async fn read(&mut self, sender: Sender) -> Option<[Vec<u8>; 3]> {
        let limits = HeadLimits::default();
        let (mut fields, mut scan) = (Fields::new(&limits), HeadScan::default());
        let (len, framing) = loop {
            let info = RequestInfo { method: Method::Post, upgrade: false };
            let head = match sender {
                Sender::Client => h1::request(&self.1, &mut scan, &limits, &mut fields)
                    .unwrap()
                    .map(|it| (it.len, it.body)),
                Sender::Server => h1::response(&self.1, &mut scan, &limits, &mut fields, info)
                    .unwrap()
                    .map(|it| (it.len, it.body)),
            };
            match head {
                Some(head) => break head,
                None => self.fill().await?,
            }
        };
        let echo = fields.named(&self.1, b"x-echo").next()?.of(&self.1).to_vec();
        self.1.drain(..len);
        let (mut body, mut bytes) = (Body::new(framing, &limits, sender), Vec::new());
        loop {
            let (consumed, event) = body.next(&self.1).unwrap();
            let input: Vec<u8> = self.1.drain(..consumed).collect();
            match event {
                BodyEvent::More => self.fill().await?,
                BodyEvent::Data(range) => bytes.extend(&input[range]),
                BodyEvent::End { trailers } => {
                    return Some([echo, bytes, input[trailers].to_vec()]);
                }
            }
        }
    }

    /// Writes a chunked message.
    pub(super) async fn write(
        &mut self,
        start: &str,
        [echo, body, trailers]: &[Vec<u8>; 3],
    ) -> Option<()> {
        let mut out =
            [start.as_bytes(), b"\r\nTransfer-Encoding: chunked\r\nx-echo: ", echo, b"\r\n\r\n"]
                .concat();
        h1::write::chunk(&mut out, body);
        h1::write::last_chunk(&mut out, trailers, b"");
        self.0.write_all(&out).await.ok()
    }

    pub(super) async fn echo(mut self) -> Option<()> {
        loop {
            let message = self.read(Sender::Client).await?;
            self.write("HTTP/1.1 200 OK", &message).await?;
        }
    }
}
