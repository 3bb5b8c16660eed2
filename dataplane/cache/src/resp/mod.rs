//! The request side of RESP: bytes to commands. Sans-IO; the reply side is `shards::reply`.

#![forbid(unsafe_code)]

mod inline;
mod parser;
mod reply_scanner;

pub use parser::{Parser, ParserLimits, ProtocolError, Step};
pub(crate) use reply_scanner::{ReplyCounter, ReplyScanner, split_header};
