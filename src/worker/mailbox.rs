//! A worker's mailbox for tasks from other threads. Used for rare events, not on the request path.

use std::rc::Rc;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::worker::Worker;

/// A task that runs on a worker between event-loop iterations.
pub type MailboxTask = Box<dyn FnOnce(&Rc<Worker>) + Send>;

/// The sending side of a worker's mailbox. The channel is unbounded, but the number of tasks in it is limited
/// by `maxclients`, the number of peers and the number of operations in flight. Anti-entropy adds only a few
/// tasks, because each peer has only one or two anti-entropy requests outstanding.
pub type Mailbox = UnboundedSender<MailboxTask>;

/// Creates a mailbox and its receiver.
pub fn mailbox() -> (Mailbox, UnboundedReceiver<MailboxTask>) {
    unbounded_channel()
}
