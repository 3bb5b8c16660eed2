//! A connection to a Redis server: many commands at a time, and errors that name the server.

use std::path::Path;

use redis::{Connection, IntoConnectionInfo, Pipeline, Value};

use crate::node::node_settings::first_line;

/// See the module's text.
pub(super) struct Server {
    connection: Connection,
    /// As it was given, without a password.
    name: String,
    db: u32,
}

impl Server {
    /// Connects to HOST:PORT or a URL; a password in a file wins.
    pub(super) fn connect(address: &str, password_file: Option<&Path>) -> Result<Self, String> {
        let url = match address.contains("://") {
            true => address.to_owned(),
            false => format!("redis://{address}"),
        };
        let name = url.rsplit(['@', '/']).next().unwrap_or_default().to_owned();
        let expected = "expected HOST:PORT, or as in redis://:PASSWORD@HOST:PORT";
        let mut info =
            url.as_str().into_connection_info().map_err(|error| format!("{expected}: {error}"))?;
        if let Some(path) = password_file {
            let password = std::fs::read_to_string(path)
                .map_err(|error| format!("{}: {error}", path.display()))?;
            let settings = info.redis_settings().clone();
            info = info.set_redis_settings(settings.set_password(first_line(&password)));
        }
        let connection = redis::Client::open(info).and_then(|client| client.get_connection());
        let connection = connection.map_err(|error| format!("{name}: {error}"))?;
        // The URL may have selected another one.
        Ok(Self { connection, name, db: u32::MAX })
    }

    /// Sends all commands and returns their replies; an error may be among them.
    pub(super) fn ask(&mut self, commands: &mut Pipeline) -> Result<Vec<Value>, String> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = commands.ignore_errors().query(&mut self.connection);
        commands.clear();
        replies.map_err(|error| format!("{}: {error}", self.name))
    }

    /// The reply to one command.
    pub(super) fn ask_one(&mut self, command: redis::Cmd) -> Result<Value, String> {
        let mut commands = Pipeline::new();
        commands.add_command(command);
        let reply = self.ask(&mut commands)?.pop().unwrap_or_default();
        self.check(reply)
    }

    /// The same reply, unless the server has refused something.
    pub(super) fn check(&self, reply: Value) -> Result<Value, String> {
        let refused = match &reply {
            // A transaction has one among its replies.
            Value::Array(items) => items.iter().find_map(refusal),
            reply => refusal(reply),
        };
        refused.map_or(Ok(reply), |why| Err(format!("{}: {why}", self.name)))
    }

    /// Goes to a logical database.
    pub(super) fn select(&mut self, db: u32) -> Result<(), String> {
        if self.db != db {
            let mut select = redis::cmd("SELECT");
            select.arg(db);
            self.ask_one(select)?;
            self.db = db;
        }
        Ok(())
    }
}

fn refusal(reply: &Value) -> Option<String> {
    match reply {
        Value::ServerError(error) => {
            Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
        }
        _ => None,
    }
}

/// The bytes of a string.
pub(super) fn string(reply: Value) -> Option<Vec<u8>> {
    match reply {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.into()),
        Value::Okay => Some(b"OK".to_vec()),
        _ => None,
    }
}

/// The strings of an array.
pub(super) fn strings(reply: Value) -> Option<Vec<Vec<u8>>> {
    match reply {
        Value::Array(items) => items.into_iter().map(string).collect(),
        _ => None,
    }
}
