//! The command line: flags, and the subcommands that run and exit.

pub(crate) mod args;
pub(crate) mod client;
pub(crate) mod config;
pub(crate) mod convert;
pub(crate) mod help;
pub(crate) mod help_files;
mod hints;
pub(crate) mod jobs;
pub(crate) mod namespace;
pub(crate) mod redis_server;
pub(crate) mod stopped;
pub(crate) mod transfer;
