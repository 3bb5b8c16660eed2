//! HTTP/1.1 connections to clients and to backends.

pub(super) mod body;
pub(super) mod conns;
pub(super) mod downstream;
pub(super) mod tunnel;
pub(super) mod upstream;
