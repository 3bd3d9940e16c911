//! Decides which part of a large collection a read-modify-write (RMW) reads.

use std::ops::ControlFlow;

use gyre_storage::{Projection, Record, with_cached_pages};

use super::RmwOp;
use crate::coordinator::context::Context;
use crate::coordinator::operation::Action;
use crate::outcome::Failure;

impl RmwOp {
    /// Handles a read that failed because the key is a large collection. After the first failure, retries
    /// with a *projection*: a read of only the elements that the RMW accesses. If that fails too, because the
    /// replicas differ in other elements, reads the whole key, this time regardless of its size.
    pub(super) fn change_projection(&self, cx: &Context<'_>) -> Action {
        match cx.key.projection {
            Projection::WholeIfReady => Action::SetProjection(self.group.element_ids(&self.rmw)),
            Projection::Elements(_) => Action::SetProjection(None),
            Projection::Whole | Projection::WholeUnlessPaged | Projection::Delta(_) => {
                Action::fail(Failure::LargeCollection)
            }
        }
    }

    /// Whether the whole key must be read even though `record` has all the elements that the RMW accesses.
    /// That is the case if the RMW adds elements to a collection that has expired: all old elements must be
    /// deleted first, so all of them must be read.
    pub(super) fn needs_whole_key(&self, cx: &Context<'_>, record: &Record) -> bool {
        record.has_implicitly_deleted_rows(cx.now.wall)
            && matches!(cx.key.projection, Projection::Elements(_))
            && self.rmw.as_rmw().payload_len() > 0
    }

    /// Runs `evaluate` on `record`. If that needs pages from disk, and the RMW names the elements that it accesses,
    /// switches to a projection instead, which the shell reads without blocking. Any other RMW reads its pages at
    /// once. It usually needs only a few, such as those at one end of a list.
    pub(super) fn avoid_page_reads<R>(
        &mut self,
        cx: &Context<'_>,
        record: &Record,
        mut evaluate: impl FnMut(&mut RmwOp) -> R,
    ) -> ControlFlow<Action, R> {
        if record.is_paged() && cx.key.projection == Projection::WholeIfReady {
            if let Some(result) = with_cached_pages(|| evaluate(self)) {
                return ControlFlow::Continue(result);
            }
            if let element_ids @ Some(_) = self.group.element_ids(&self.rmw) {
                return ControlFlow::Break(Action::SetProjection(element_ids));
            }
        }
        ControlFlow::Continue(evaluate(self))
    }
}
