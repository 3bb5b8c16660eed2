//! Libraries of functions, for FUNCTION and FCALL.
//!
//! Each function is a [`Script`] that refers to its library's code. Every Lua state evaluates that
//! code before its first call, so local variables of a library are not shared between states.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Reach, Script, ScriptFlags, Scripts, sha1};
use crate::command::CommandError;

/// The flags of functions, in the order of FUNCTION LIST.
const FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// One call of `server.register_function`.
#[derive(Debug)]
pub(super) struct Registration {
    pub(super) name: Vec<u8>,
    pub(super) description: Option<Vec<u8>>,
    pub(super) flags: Vec<String>,
}

/// A function of a library.
#[derive(Clone, Debug)]
pub(crate) struct Function {
    /// The function in the form of a script, which FCALL runs. The script's `text` field holds the
    /// function's name instead of source code.
    pub(crate) script: Arc<Script>,
    pub(crate) description: Option<Vec<u8>>,
    pub(crate) flags: Vec<&'static str>,
}

/// A compiled library.
#[derive(Clone, Debug)]
pub(crate) struct Library {
    pub(crate) name: Box<[u8]>,
    pub(crate) source: Arc<Script>,
    pub(crate) functions: Vec<Function>,
}

/// One shard's compiled copy of the node's function libraries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Libraries {
    by_name: BTreeMap<Box<[u8]>, Arc<Library>>,
    /// All functions, by their names in lower case.
    functions: BTreeMap<Vec<u8>, Arc<Script>>,
}

impl Libraries {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Library> + Clone {
        self.by_name.values().map(|library| &**library)
    }

    pub(crate) fn contains(&self, name: &[u8]) -> bool {
        self.by_name.contains_key(name)
    }

    pub(crate) fn function_count(&self) -> usize {
        self.functions.len()
    }

    /// Looks up a library function by name, ignoring case.
    pub(crate) fn function(&self, name: &[u8]) -> Option<&Arc<Script>> {
        match name.iter().any(u8::is_ascii_uppercase) {
            true => self.functions.get(&name.to_ascii_lowercase()),
            false => self.functions.get(name),
        }
    }

    /// Adds a library. Its name and the names of its functions must not be in use.
    pub(crate) fn insert(&mut self, library: Library) {
        for Function { script, .. } in &library.functions {
            self.functions.insert(script.text.to_ascii_lowercase(), script.clone());
        }
        self.by_name.insert(library.name.clone(), Arc::new(library));
    }

    pub(crate) fn remove(&mut self, name: &[u8]) {
        let Some(library) = self.by_name.remove(name) else { return };
        for function in &library.functions {
            self.functions.remove(&function.script.text.to_ascii_lowercase());
        }
    }
}

fn check_name(kind: &str, name: &[u8]) -> Result<(), CommandError> {
    if !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Ok(());
    }
    Err(CommandError::Other(format!(
        "ERR {kind} names can only contain letters, numbers, or underscores(_) and must be at \
         least one character long"
    )))
}

/// Reads the first line, `#!lua name=NAME`. Returns its length and the name.
pub(crate) fn read_metadata(code: &[u8]) -> Result<(usize, Box<[u8]>), CommandError> {
    let rest =
        code.strip_prefix(b"#!").ok_or(CommandError::Text("ERR Missing library metadata"))?;
    let end = rest.iter().position(|byte| *byte == b'\n');
    let end = end.ok_or(CommandError::Text("ERR Invalid library metadata"))?;
    let line = String::from_utf8_lossy(&rest[..end]);
    let (engine, options) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));
    let mut name = None;
    for word in options.split_ascii_whitespace() {
        let Some((_, value)) =
            word.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"))
        else {
            return Err(CommandError::Other(format!("ERR Invalid metadata value given: {word}")));
        };
        if name.replace(value.trim_matches(['"', '\''])).is_some() {
            let text = "ERR Invalid metadata value, name argument was given multiple times";
            return Err(CommandError::Text(text));
        }
    }
    let name = name.ok_or(CommandError::Text("ERR Library name was not given"))?.as_bytes();
    check_name("Library", name)?;
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(CommandError::Other(format!("ERR Engine '{engine}' not found")));
    }
    Ok((end + 2, name.into()))
}

fn function_of(
    source: &Arc<Script>,
    registration: Registration,
    reach: Reach,
) -> Result<Function, CommandError> {
    let Registration { name, description, flags } = registration;
    check_name("Function", &name)?;
    let is_given = |flag: &str| flags.iter().any(|given| given.eq_ignore_ascii_case(flag));
    if !flags.iter().all(|given| FLAGS.iter().any(|flag| given.eq_ignore_ascii_case(flag))) {
        return Err(CommandError::Text("ERR Error registering functions: ERR unknown flag given"));
    }
    let script = Script {
        sha: source.sha,
        text: name.into(),
        shebang: 0,
        flags: ScriptFlags {
            declared: true,
            no_writes: is_given("no-writes"),
            allow_oom: is_given("allow-oom"),
            no_cluster: is_given("no-cluster"),
            allow_cross_slot: is_given("allow-cross-slot-keys"),
        },
        reach,
        is_brief: false,
        library: Some(source.clone()),
        needs_other_shards: false.into(),
    };
    let flags = FLAGS.into_iter().filter(|flag| is_given(flag)).collect();
    Ok(Function { script: Arc::new(script), description, flags })
}

impl Scripts {
    /// Evaluates a library's code and collects its functions, without adding them.
    pub(crate) fn compile_library(&mut self, code: &[u8]) -> Result<Library, CommandError> {
        let (shebang, name) = read_metadata(code)?;
        // Lua states cache libraries by this ID, and the same code must start afresh when reloaded.
        self.uses += 1;
        let sha = sha1::digest(&self.uses.to_le_bytes());
        let (flags, reach) = (ScriptFlags::default(), Reach::Anything);
        let source = Arc::new(Script {
            sha,
            text: code.into(),
            shebang,
            flags,
            reach,
            is_brief: false,
            library: None,
            needs_other_shards: super::text::names_node_command(code).into(),
        });
        let mut engine = self.pool.take()?;
        let registrations = engine.load_library(&source);
        self.pool.put(engine);
        let (registrations, reaches) = (registrations?, Reach::of_functions(source.code()));
        let functions = registrations.into_iter().map(|registration| {
            let reach = reaches.get(&registration.name[..]).copied().unwrap_or(Reach::Anything);
            function_of(&source, registration, reach)
        });
        let functions = functions.collect::<Result<Vec<_>, _>>()?;
        if functions.is_empty() {
            return Err(CommandError::Text("ERR No functions registered"));
        }
        Ok(Library { name, source, functions })
    }
}
