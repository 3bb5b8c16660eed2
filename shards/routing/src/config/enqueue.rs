//! The settings of the Enqueue filter. The types are stored unchanged in the compiled configuration
//! (an rkyv archive), and refer to the Secret only by name.

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::filters::{Filter, Filters};
use super::template::Template;

/// Stores a request as a task of a job, instead of forwarding it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Enqueue {
    /// The name of a ScheduledJob in the route's namespace.
    pub job: String,
    /// The source of the task's ID. Without one, each request is a new task.
    pub id: Option<IdSource>,
    /// The names of the request headers that the task keeps.
    pub headers: Vec<String>,
    /// The names and value templates of the job's parameters.
    pub parameters: Vec<(String, Template)>,
    /// The time before the task starts, in milliseconds.
    pub delay_ms: u64,
    /// The response status once the task is committed, from 200 to 299.
    pub status: u16,
    /// The signature that a request must have.
    pub signature: Option<Signature>,
}

impl Enqueue {
    /// Whether the sender is Slack, which has its own tests of an endpoint and expects an empty 200.
    pub fn is_for_slack(&self) -> bool {
        self.signature.as_ref().is_some_and(|signature| signature.answers_challenge)
    }
}

/// Where the ID of an enqueued task comes from.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum IdSource {
    /// A template with variables of the request (`id`).
    Template(Template),
    /// The member names that lead to a field of the JSON body (`idField`).
    JsonField(Vec<String>),
}

/// How the requests of a webhook are signed.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    /// The sender's format.
    pub scheme: SignatureScheme,
    /// The name of the Secret with the keys, in the route's namespace.
    pub secret: String,
    /// Whether Slack's `url_verification` is answered instead of stored.
    pub answers_challenge: bool,
}

/// A format of webhook signatures. All of them use HMAC-SHA256.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub enum SignatureScheme {
    /// `X-Hub-Signature-256` signs the body.
    GitHub,
    /// `Stripe-Signature` signs a time and the body.
    Stripe,
    /// `webhook-signature` signs `webhook-id`, `webhook-timestamp` and the body.
    StandardWebhooks,
    /// One header signs a text that contains the body.
    Hmac(HmacFormat),
}

/// The header of a signature, and the text that it signs. Header names are lowercase.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub struct HmacFormat {
    /// The header with the signature.
    pub header: String,
    /// The text before the signature in that header.
    pub prefix: String,
    /// The encoding of the signature.
    pub encoding: SignatureEncoding,
    /// The header with the time of signing in Unix seconds, which must be recent.
    pub timestamp_header: Option<String>,
    /// The signed text before the body.
    pub before_body: Vec<SignedPart>,
    /// The signed text after the body.
    pub after_body: Vec<SignedPart>,
}

/// How a header represents the bytes of a signature.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SignatureEncoding {
    /// Hexadecimal digits in either case.
    Hex,
    /// Base64 with the standard alphabet.
    Base64,
}

/// A part of a signed text other than the body.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub enum SignedPart {
    /// A fixed text.
    Text(String),
    /// The value of the header with this name.
    Header(String),
}

impl Filters {
    /// The Enqueue filters of the rule itself. A valid rule has at most one.
    pub fn enqueues(&self) -> impl Iterator<Item = &Enqueue> {
        self.list.iter().filter_map(|filter| match filter {
            Filter::Enqueue(enqueue) => Some(enqueue),
            _ => None,
        })
    }
}
