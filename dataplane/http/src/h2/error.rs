//! Error codes and connection errors (RFC 9113 sections 5.4 and 7).

use super::hpack::HpackError;

/// The code in RST_STREAM and GOAWAY. Peers may send codes that have no constant here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode(pub u32);

#[allow(missing_docs, reason = "the names are those of the RFC")]
impl ErrorCode {
    pub const NO_ERROR: Self = Self(0);
    pub const PROTOCOL_ERROR: Self = Self(1);
    pub const INTERNAL_ERROR: Self = Self(2);
    pub const FLOW_CONTROL_ERROR: Self = Self(3);
    pub const STREAM_CLOSED: Self = Self(5);
    pub const FRAME_SIZE_ERROR: Self = Self(6);
    pub const REFUSED_STREAM: Self = Self(7);
    pub const CANCEL: Self = Self(8);
    pub const COMPRESSION_ERROR: Self = Self(9);
    pub const ENHANCE_YOUR_CALM: Self = Self(11);
}

/// An error that ends the whole connection. Its text is sent as the debug data of GOAWAY.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The peer violated the protocol. The string describes the violation.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    /// A frame is too long, or has the wrong length for its type.
    #[error("invalid frame size")]
    FrameSize,
    /// A window exceeds 2^31 - 1.
    #[error("flow-control window overflow")]
    FlowControl,
    /// HEADERS arrived on a stream that the peer had closed.
    #[error("HEADERS on a closed stream")]
    StreamClosed,
    /// A header block cannot be decoded.
    #[error("HPACK: {0}")]
    Compression(HpackError),
    /// The peer exceeded one of our limits. The string names the limit.
    #[error("limit exceeded: {0}")]
    Limit(&'static str),
}

impl ConnectionError {
    /// The code to send in GOAWAY.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::Protocol(_) => ErrorCode::PROTOCOL_ERROR,
            Self::FrameSize => ErrorCode::FRAME_SIZE_ERROR,
            Self::FlowControl => ErrorCode::FLOW_CONTROL_ERROR,
            Self::StreamClosed => ErrorCode::STREAM_CLOSED,
            Self::Compression(_) => ErrorCode::COMPRESSION_ERROR,
            Self::Limit(_) => ErrorCode::ENHANCE_YOUR_CALM,
        }
    }
}

impl From<HpackError> for ConnectionError {
    fn from(error: HpackError) -> Self {
        match error {
            HpackError::ListTooLarge => Self::Limit("header list size"),
            error => Self::Compression(error),
        }
    }
}
