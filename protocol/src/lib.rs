//! RESP2 and RESP3 for Gyre: request parsing and reply encoding.
//!
//! The crate consists of pure functions and small state machines. It uses no sockets, clocks, disks or async
//! runtime.

mod budget;
pub mod double;
mod error;
mod http;
mod inline;
mod parser;
mod reply;
mod request;
mod writer;

pub use budget::{BudgetExhausted, MemoryBudget, Reservation, UNCOUNTED_BYTES};
pub use error::ProtocolError;
pub use http::is_http_keyword;
pub use inline::split_line;
pub use parser::{Limits, Parsed, Parser, parse_i64};
pub use reply::Reply;
pub use request::{Args, ArgsIter, OwnedArgs, SpilledPrefix};
pub use writer::{Resp, Writer};
