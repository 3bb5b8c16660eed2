//! The terms on which clients of all HTTP versions are served: their windows, and how their
//! connections close. Each constructor checks its relations, for a constant at compile time.

#![forbid(unsafe_code)]

use base::time::Nanos;

/// The initial window of an HTTP/2 stream (RFC 9113 section 6.9.2).
const HTTP2_INITIAL_WINDOW: u32 = 65_535;

/// The terms of one kind of listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionTerms {
    /// The streams of an HTTP/2 connection.
    pub http2: StreamLimits,
    /// The streams of an HTTP/3 connection.
    pub http3: StreamLimits,
    /// The end of connections and of unwanted uploads.
    pub closing: Closing,
}

/// How many requests a connection carries, and how many bytes they may send ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLimits {
    /// The number of concurrent requests on which a client can count.
    pub streams: u32,
    /// The receive window with which each stream begins.
    pub stream_window: u32,
    /// The size to which the window of a busy stream can grow.
    pub max_stream_window: u32,
    /// Maximum total growth of the windows of one connection's streams.
    pub max_growth: u32,
    /// The receive window of the connection.
    pub connection_window: u32,
}

/// The times that a client gets at the end of a connection or of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closing {
    /// Time after the first GOAWAY in which requests that are on their way arrive.
    pub goaway_interval: Nanos,
    /// Maximum time for which the rest of an upload is discarded after its response. Many clients
    /// read a response only after sending their whole request.
    pub max_linger: Nanos,
    /// Time that an HTTP/3 client gets to read the final GOAWAY before we close.
    pub close_delay: Nanos,
    /// The slowest reader, in bytes per second, whose responses a close of ours must not cut. TCP
    /// delivers what it has acknowledged, whereas QUIC clients drop what they have not read.
    pub min_read_rate: u64,
    /// Maximum time that such a reader gets after its last response.
    pub max_read_time: Nanos,
}

/// The protocol below HTTP, which decides what a peer's address proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// HTTP/1 and HTTP/2.
    Tcp,
    /// HTTP/3.
    Quic,
}

impl ConnectionTerms {
    /// The terms of a gateway's listeners.
    pub const GATEWAY: Self = Self::new(
        StreamLimits {
            streams: 128,
            stream_window: HTTP2_INITIAL_WINDOW,
            max_stream_window: 1 << 20,
            max_growth: 8 << 20,
            connection_window: 16 << 20,
        },
        // RFC 9114 section 6.1 recommends 100 streams.
        StreamLimits {
            streams: 100,
            stream_window: 512 << 10,
            max_stream_window: 512 << 10,
            max_growth: 0,
            connection_window: 66 << 20,
        },
        Closing {
            goaway_interval: Nanos::SECOND,
            max_linger: Nanos(30 * Nanos::SECOND.0),
            close_delay: Nanos(250 * Nanos::MILLISECOND.0),
            min_read_rate: 4 << 10,
            max_read_time: Nanos(600 * Nanos::SECOND.0),
        },
    );

    /// Combines the parts.
    ///
    /// # Panics
    /// If requests that wait could fill a connection's window, and so starve those that they wait
    /// for, or if a protocol cannot have its limits.
    #[must_use]
    pub const fn new(http2: StreamLimits, http3: StreamLimits, closing: Closing) -> Self {
        assert!(
            http2.stream_window == HTTP2_INITIAL_WINDOW,
            "our SETTINGS keep the initial window"
        );
        assert!(http2.stream_window <= http2.max_stream_window);
        assert!(
            http2.bytes_ahead(http2.streams) <= http2.connection_window as u64,
            "the window of an HTTP/2 connection must hold those of its streams"
        );

        assert!(http3.max_stream_window == http3.stream_window, "QUIC's windows do not grow");
        // QUIC's library withholds up to an eighth of a window, as it does with streams.
        assert!(
            http3.bytes_ahead(http3.streams_with_reserve())
                < http3.connection_window as u64 / 8 * 7,
            "the window of an HTTP/3 connection must hold those of its streams"
        );

        assert!(closing.min_read_rate > 0);
        assert!(closing.close_delay.0 <= closing.max_read_time.0);
        Self { http2, http3, closing }
    }
}

impl StreamLimits {
    /// These limits for another number of streams, with a connection window that holds all of them.
    #[must_use]
    pub fn with_streams(self, streams: u32) -> Self {
        let needed = u32::try_from(self.bytes_ahead(streams)).unwrap_or(u32::MAX);
        Self { streams, connection_window: self.connection_window.max(needed), ..self }
    }

    /// The limit with which a QUIC client can always open [`Self::streams`]. The library announces
    /// closed streams only once they are more than an eighth of the limit.
    #[must_use]
    pub const fn streams_with_reserve(&self) -> u32 {
        self.streams + self.streams / 7
    }

    /// The bytes that this many streams can send while none of them is read.
    const fn bytes_ahead(&self, streams: u32) -> u64 {
        streams as u64 * self.stream_window as u64 + self.max_growth as u64
    }
}

impl Closing {
    /// When the slowest reader has read `bytes` that are sent now, if it reads the earlier ones until
    /// `earlier`.
    #[must_use]
    pub fn read_by(&self, earlier: Nanos, bytes: usize, now: Nanos) -> Nanos {
        let duration = Nanos((bytes as u64).saturating_mul(Nanos::SECOND.0) / self.min_read_rate);
        earlier.max(now).after(duration).min(now.after(self.max_read_time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: ConnectionTerms = ConnectionTerms::GATEWAY;

    #[test]
    #[should_panic = "the window of an HTTP/3 connection"]
    fn streams_may_not_fill_their_connection() {
        let http3 = StreamLimits { connection_window: 16 << 20, ..GATEWAY.http3 };
        let _ = ConnectionTerms::new(GATEWAY.http2, http3, GATEWAY.closing);
    }

    #[test]
    fn the_reserve_announces_the_last_promised_stream() {
        for streams in 1..2_000 {
            let limit = StreamLimits { streams, ..GATEWAY.http3 }.streams_with_reserve();
            let free = limit - (streams - 1);
            assert!(free > limit / 8, "{streams}");
        }
    }

    #[test]
    fn the_time_to_read_adds_up_to_a_limit() {
        let closing = GATEWAY.closing;
        let seconds = |count: u64| Nanos(count * Nanos::SECOND.0);

        assert_eq!(closing.read_by(seconds(1), 8 << 10, seconds(5)), seconds(7));
        assert_eq!(closing.read_by(seconds(7), 4 << 10, seconds(5)), seconds(8));
        assert_eq!(closing.read_by(seconds(7), 1 << 30, seconds(5)), seconds(605));
    }
}
