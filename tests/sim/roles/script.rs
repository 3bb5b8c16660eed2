//! A client workload that sends a fixed list of requests once and records the replies.

use std::cell::RefCell;
use std::rc::Rc;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::Value;

/// A fixed list of requests and the replies received so far.
pub struct Script {
    requests: Vec<Request>,
    pub replies: Rc<RefCell<Vec<Value>>>,
}

impl Script {
    pub fn new(requests: Vec<Request>) -> Self {
        Self { requests, replies: Rc::default() }
    }

    /// Returns the number of unsent requests.
    pub fn len(&self) -> usize {
        self.requests.len()
    }
}

impl Role for Script {
    fn name(&self) -> &'static str {
        "script"
    }

    fn next(&mut self, _: &mut RoleContext<'_>) -> Vec<Request> {
        std::mem::take(&mut self.requests)
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, _: u32, value: &Value) -> Result<(), String> {
        self.replies.borrow_mut().push(value.clone());
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {}
}
