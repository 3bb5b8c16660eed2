//! Tests of the HTTP/1.1 codec: cases from files, a comparison with `httparse`, and randomly
//! fragmented input.

#![forbid(unsafe_code)]

mod cases;
mod corpus;
mod cuts;
mod differential;
mod read;
mod round_trip;
mod writers;
