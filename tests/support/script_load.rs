//! Clients whose long scripts overlap, so that one of them always holds a lock.

use std::io::Write;
use std::net::{Shutdown, TcpStream};

use crate::{Node, resp};

/// Three clients that each increment their own key, until this is dropped or they are disconnected.
pub struct ScriptLoad([TcpStream; 3]);

impl ScriptLoad {
    /// Returns once each client has created its key.
    pub fn start(node: &Node) -> Self {
        Self([("a", 2), ("foo", 3), ("e", 5)].map(|(key, millions)| {
            let script = format!("for _ = 1, {millions}e6 do end redis.call('incr', KEYS[1])");
            let request = resp::request(&["EVAL", &script, "1", key]);
            let mut client = node.client();
            // Further requests stay queued, so that a slow client leaves no gap between scripts.
            client.send(&request.repeat(4));
            assert!(!client.reply().is_error());
            let stream = client.stream.try_clone().expect("a second handle");
            std::thread::spawn(move || {
                while client.stream.write_all(&request).is_ok()
                    && matches!(client.try_reply(), Ok(Some(_)))
                {}
            });
            stream
        }))
    }
}

impl Drop for ScriptLoad {
    fn drop(&mut self) {
        for stream in &self.0 {
            // The node may have closed the connection already.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
