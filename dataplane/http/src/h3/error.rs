//! Error codes, and the errors of streams and connections (RFC 9114 section 8, RFC 9204 section 6).

use super::qpack::QpackError;

/// The code with which a stream or a connection is ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode(pub u32);

#[allow(missing_docs, reason = "the names are those of the RFCs")]
impl ErrorCode {
    pub const NO_ERROR: Self = Self(0x100);
    pub const INTERNAL_ERROR: Self = Self(0x102);
    pub const STREAM_CREATION_ERROR: Self = Self(0x103);
    pub const CLOSED_CRITICAL_STREAM: Self = Self(0x104);
    pub const FRAME_UNEXPECTED: Self = Self(0x105);
    pub const FRAME_ERROR: Self = Self(0x106);
    pub const EXCESSIVE_LOAD: Self = Self(0x107);
    pub const ID_ERROR: Self = Self(0x108);
    pub const SETTINGS_ERROR: Self = Self(0x109);
    pub const MISSING_SETTINGS: Self = Self(0x10a);
    pub const REQUEST_REJECTED: Self = Self(0x10b);
    pub const REQUEST_CANCELLED: Self = Self(0x10c);
    pub const REQUEST_INCOMPLETE: Self = Self(0x10d);
    pub const MESSAGE_ERROR: Self = Self(0x10e);
    pub const QPACK_DECOMPRESSION_FAILED: Self = Self(0x200);
    pub const QPACK_ENCODER_STREAM_ERROR: Self = Self(0x201);
    pub const QPACK_DECODER_STREAM_ERROR: Self = Self(0x202);
}

/// An error that ends the whole connection. Its text is the reason in CONNECTION_CLOSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// A unidirectional stream is repeated, or may not be opened by the peer.
    #[error("stream of type {0:#x} cannot be created")]
    StreamCreation(u64),
    /// The control stream or a QPACK stream has ended.
    #[error("a critical stream was closed")]
    ClosedCriticalStream,
    /// A frame is not allowed on its stream, or not at this point.
    #[error("unexpected frame of type {0:#x}")]
    UnexpectedFrame(u64),
    /// A frame is truncated, or its payload does not fit its type.
    #[error("malformed frame")]
    MalformedFrame,
    /// A push ID or a stream ID is invalid.
    #[error("invalid ID in a frame of type {0:#x}")]
    InvalidId(u64),
    /// A setting is repeated or reserved.
    #[error("invalid setting {0:#x}")]
    InvalidSetting(u64),
    /// The control stream begins with another frame than SETTINGS.
    #[error("the control stream does not begin with SETTINGS")]
    MissingSettings,
    /// A field section cannot be decoded.
    #[error("QPACK: {0}")]
    Decompression(QpackError),
    /// The peer's encoder uses the dynamic table.
    #[error("QPACK: the dynamic table has no capacity")]
    EncoderStream,
    /// The peer's decoder acknowledges something that was not sent.
    #[error("QPACK: nothing is to be acknowledged")]
    DecoderStream,
    /// The peer exceeded one of our limits. The string names the limit.
    #[error("limit exceeded: {0}")]
    Limit(&'static str),
}

impl ConnectionError {
    /// The code to close the connection with.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::StreamCreation(_) => ErrorCode::STREAM_CREATION_ERROR,
            Self::ClosedCriticalStream => ErrorCode::CLOSED_CRITICAL_STREAM,
            Self::UnexpectedFrame(_) => ErrorCode::FRAME_UNEXPECTED,
            Self::MalformedFrame => ErrorCode::FRAME_ERROR,
            Self::InvalidId(_) => ErrorCode::ID_ERROR,
            Self::InvalidSetting(_) => ErrorCode::SETTINGS_ERROR,
            Self::MissingSettings => ErrorCode::MISSING_SETTINGS,
            Self::Decompression(_) => ErrorCode::QPACK_DECOMPRESSION_FAILED,
            Self::EncoderStream => ErrorCode::QPACK_ENCODER_STREAM_ERROR,
            Self::DecoderStream => ErrorCode::QPACK_DECODER_STREAM_ERROR,
            Self::Limit(_) => ErrorCode::EXCESSIVE_LOAD,
        }
    }
}

/// An error on a request stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Only the stream must be reset, with this code.
    #[error("stream error: {0:?}")]
    Stream(ErrorCode),
    /// The connection must be closed.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}
