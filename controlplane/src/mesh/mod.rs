//! The service mesh: what sidecars know of it.

mod documents;
mod view;

pub(crate) use documents::{DocumentIndex, service_document};
pub use view::{
    AppProtocol, Common, Instance, POLL_TIME, Poll, RemoteView, ServiceView, Update, Version, View,
    ViewDocument, Wanted,
};
