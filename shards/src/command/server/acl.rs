//! The ACL command.
//!
//! SETUSER and DELUSER run on all shards under one lock, so that every shard has the same users.

#![forbid(unsafe_code)]

use store::Section;

use crate::acl::file::join_selectors;
use crate::acl::{
    DEFAULT_USER, MAX_RULE_BYTES, MAX_USERS, Request, RuleError, Selector, User, categories,
    is_in_category,
};
use crate::command::Group;
use crate::command::catalog_changes::apply_once;
use crate::command::{COMMANDS, CommandError, Context, Flags, Flow, lookup, resolve};
use crate::pubsub::Topic;
use crate::reply::Reply;
use crate::session::Session;

type Done = Result<(), CommandError>;

fn lossy_text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(1_024)])
}

/// Closes the matching clients of this shard. The calling client gets its reply first.
pub(super) fn close_clients(c: &mut Context<'_>, matches: impl Fn(&Session) -> bool) {
    let mut clients =
        Vec::from_iter((!c.session.is_remote && matches(c.session)).then_some(c.session.id));
    c.each_client(&mut |session, _| clients.extend(matches(session).then_some(session.id)));
    for client in clients {
        if client == c.session.id {
            c.flow = Flow::Close;
        } else {
            c.shard.effects.close.insert(client);
        }
    }
}

pub(in crate::command) fn has_denied_subscription(user: &User, session: &Session) -> bool {
    let Some(topics) = &session.topics else { return false };
    Topic::ALL.into_iter().any(|topic| {
        topics.0[topic as usize]
            .iter()
            .any(|name| !user.may_subscribe(name, topic == Topic::Pattern))
    })
}

/// Closes the clients of a user that have subscriptions which the user's rules no longer allow.
pub(super) fn close_denied_subscribers(c: &mut Context<'_>, name: &[u8]) {
    if let Some(user) = c.shard.users.get(name).cloned() {
        close_clients(c, |it| it.username() == name && has_denied_subscription(&user, it));
    }
}

pub(crate) fn setuser(c: &mut Context<'_>) -> Done {
    apply_once(c, Section::User, Some(c.args.at(2)), change_user)
}

fn change_user(c: &mut Context<'_>) -> Done {
    const TOO_LONG: CommandError =
        CommandError::Text("ERR The rules of a user are limited to 1 MiB");
    let (name, settings) = (c.args.at(2), &c.shard.settings);
    if name.iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0) {
        return Err(CommandError::Text("ERR Usernames can't contain spaces or null characters"));
    }
    if c.args.encoded_len() > MAX_RULE_BYTES {
        return Err(TOO_LONG);
    }
    let mut user = match c.shard.users.get(name) {
        Some(user) => User::clone(user),
        None if c.shard.users.count() < MAX_USERS => User::new(name, settings.acl.all_channels),
        None => {
            return Err(CommandError::Other(format!("ERR A node has at most {MAX_USERS} users")));
        }
    };
    let old_credentials = user.credentials.clone();
    let rules = join_selectors(c.args.from(3)).map_err(|start| {
        let text = "ERR Unmatched parenthesis in acl selector starting at";
        CommandError::Other(format!("{text} '{}'.", lossy_text(start)))
    })?;
    let is_received = c.shard.catalog_changes.is_received(Section::User, name);
    for rule in rules {
        let applied = match user.apply(&rule, settings.acl.all_channels) {
            Err(RuleError::NoSuchPassword) if is_received => Ok(()),
            applied => applied,
        };
        applied.map_err(|error| {
            let rule = lossy_text(&rule);
            CommandError::Other(format!("ERR Error in ACL SETUSER modifier '{rule}': {error}"))
        })?;
    }
    if name == DEFAULT_USER && user.credentials != old_credentials {
        if user.credentials.nopass && settings.needs_password() {
            let text =
                "ERR The default user of a node that listens beyond loopback needs a password";
            return Err(CommandError::Text(text));
        }
        user.replace_requirepass(settings);
    }
    let body = user.encode();
    if body.len() > MAX_RULE_BYTES {
        return Err(TOO_LONG);
    }
    c.shard.define(Section::User, name, &body);
    close_denied_subscribers(c, name);
    c.reply.ok();
    crate::command::audit::record(c);
    Ok(())
}

pub(crate) fn deluser(c: &mut Context<'_>) -> Done {
    apply_once(c, Section::User, (c.args.len() == 3).then(|| c.args.at(2)), delete_users)
}

fn delete_users(c: &mut Context<'_>) -> Done {
    if c.args.from(2).any(|name| name == DEFAULT_USER) {
        return Err(CommandError::Text("ERR The 'default' user cannot be removed"));
    }
    let mut removed = 0;
    for name in c.args.from(2) {
        if c.shard.users.get(name).is_some() {
            c.shard.define(Section::User, name, &[]);
            close_clients(c, |session| session.username() == name);
            removed += 1;
        } else if c.shard.catalog_changes.take_received(Section::User, name) {
            removed += 1;
        }
    }
    c.reply.count(removed);
    crate::command::audit::record(c);
    Ok(())
}

fn encode_selector(reply: &mut Reply, selector: &Selector) {
    for (name, rules) in [
        ("commands", selector.command_rules()),
        ("keys", selector.key_rules()),
        ("channels", selector.channel_rules()),
        ("databases", Vec::from_iter(selector.database_rule())),
    ] {
        reply.bulk(name.as_bytes());
        reply.bulk(&rules.join(&b' '));
    }
}

pub(crate) fn getuser(c: &mut Context<'_>) -> Done {
    let Some(user) = c.shard.users.get(c.args.at(2)) else {
        c.reply.null();
        return Ok(());
    };
    c.reply.map(7);
    c.reply.bulk(b"flags");
    c.reply.set(user.flags().len());
    user.flags().iter().for_each(|flag| c.reply.bulk(flag.as_bytes()));
    c.reply.bulk(b"passwords");
    c.reply.array(user.credentials.hashes.len());
    user.credentials.hashes.iter().for_each(|hash| c.reply.bulk(hex::encode(hash).as_bytes()));
    encode_selector(c.reply, &user.selectors[0]);
    c.reply.bulk(b"selectors");
    c.reply.array(user.selectors.len() - 1);
    for selector in &user.selectors[1..] {
        c.reply.map(4);
        encode_selector(c.reply, selector);
    }
    Ok(())
}

pub(crate) fn list(c: &mut Context<'_>) -> Done {
    c.reply.guarded(|reply| {
        reply.array(c.shard.users.count());
        c.shard.users.all().into_iter().for_each(|user| reply.bulk(&user.describe()));
    })
}

pub(crate) fn users(c: &mut Context<'_>) -> Done {
    c.reply.guarded(|reply| {
        reply.array(c.shard.users.count());
        c.shard.users.all().into_iter().for_each(|user| reply.bulk(&user.name));
    })
}

pub(crate) fn whoami(c: &mut Context<'_>) -> Done {
    c.reply.bulk(c.session.username());
    Ok(())
}

pub(crate) fn cat(c: &mut Context<'_>) -> Done {
    c.limit_arguments(3)?;
    let names: Vec<&str> = match c.args.get(2) {
        None => categories().to_vec(),
        Some(name) => {
            let unknown =
                || CommandError::Other(format!("ERR Unknown category '{}'", lossy_text(name)));
            let is_member = is_in_category(name).ok_or_else(unknown)?;
            COMMANDS
                .iter()
                .filter(|spec| is_member(spec) && spec.group != Group::Memcached)
                .map(|spec| spec.name)
                .collect()
        }
    };
    c.reply.array(names.len());
    names.iter().for_each(|name| c.reply.bulk(name.as_bytes()));
    Ok(())
}

pub(crate) fn genpass(c: &mut Context<'_>) -> Done {
    c.limit_arguments(3)?;
    let bits = if c.args.len() == 3 { c.integer(2)? } else { 256 };
    if !(1..=4_096).contains(&bits) {
        return Err(CommandError::Text(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a \
             positive number up to 4096",
        ));
    }
    let digits = (bits as usize).div_ceil(4);
    let random = c.node.secure_random(digits.div_ceil(2));
    let random = random.ok_or(CommandError::Text("ERR The system provides no random numbers"))?;
    c.reply.bulk(&hex::encode(random).as_bytes()[..digits]);
    Ok(())
}

pub(crate) fn log(c: &mut Context<'_>) -> Done {
    c.limit_arguments(3)?;
    let count = match c.args.get(2) {
        Some(word) if word.eq_ignore_ascii_case(b"reset") => {
            c.shard.acl_log.clear();
            c.reply.ok();
            return Ok(());
        }
        Some(_) => usize::try_from(c.integer(2)?).unwrap_or(0),
        None => 10,
    };
    c.reply.guarded(|reply| c.shard.acl_log.encode(count, c.now.unix_ms(), reply))
}

pub(crate) fn dryrun(c: &mut Context<'_>) -> Done {
    let not_found = |kind, n| {
        CommandError::Other(format!("ERR {kind} '{}' not found", lossy_text(c.args.at(n))))
    };
    let user = c.shard.users.get(c.args.at(2)).ok_or_else(|| not_found("User", 2))?;
    let line = c.args.pick(&Vec::from_iter(3..c.args.len()));
    let args = line.as_args();
    let spec = lookup(args.at(0)).map(|spec| resolve(spec, &args));
    let spec = spec.filter(|spec| !spec.flags.has(Flags::CONTAINER) || args.len() == 1);
    let spec = spec.ok_or_else(|| not_found("Command", 3))?;
    if !spec.takes(args.len()) {
        let text = format!("ERR wrong number of arguments for '{}' command", spec.name);
        return Err(CommandError::Other(text));
    }
    let request = Request { spec, args: &args, db: c.session.db, databases: c.databases() };
    match user.check(&request) {
        Ok(()) => c.reply.ok(),
        Err(denial) => c.reply.bulk(denial.message(&user.name, &request, true).as_bytes()),
    }
    Ok(())
}
