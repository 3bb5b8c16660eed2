//! Names, roles and token claims of light members, which documents such as RemoteCluster contain.

mod name;
mod right;
mod token;

pub use name::{InvalidName, MemberName};
pub use right::{InvalidRight, Right};
pub use token::{Claims, Role, SIGNATURE_BYTES, TOKEN_PREFIX, TokenParts, WorkerScope};
