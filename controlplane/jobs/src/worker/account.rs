//! Looks up system users and groups in /etc/passwd and /etc/group.

use std::fs;

use rustix::process::getuid;

/// An entry of /etc/passwd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) home: String,
    pub(super) shell: String,
}

impl Account {
    /// Finds a user by name or UID. Defaults to the node's own user.
    pub(super) fn find(user: Option<&str>) -> Result<Self, String> {
        let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let own = getuid().as_raw().to_string();
        match (find(&users, user.unwrap_or(&own)), user) {
            (Some(account), _) => Ok(account),
            (None, Some(user)) => Err(format!("there is no user '{user}' in /etc/passwd")),
            (None, None) => Ok(Self {
                name: own,
                uid: getuid().as_raw(),
                gid: rustix::process::getgid().as_raw(),
                home: "/".into(),
                shell: "/bin/sh".into(),
            }),
        }
    }

    /// An error message if this node lacks the privilege to run commands as this user.
    pub(super) fn rejection(&self) -> Option<String> {
        (!self.is_own() && !may_change_user()).then(|| {
            let own = Self::find(None).map_or_else(|reason| reason, |own| own.name);
            format!(
                "only nodes that run as root can run commands as '{}'; this one runs as '{own}'",
                self.name
            )
        })
    }

    /// Whether the node runs as this user.
    pub(super) fn is_own(&self) -> bool {
        self.uid == getuid().as_raw()
    }

    /// The user's GIDs, the primary group first.
    pub(super) fn groups(&self) -> Vec<u32> {
        let groups = fs::read_to_string("/etc/group").unwrap_or_default();
        groups_of(&groups, &self.name, self.gid)
    }
}

/// Why this node lacks the privilege to run a stored job's command as its `user`, if it does.
pub fn refused_user(job: &str) -> Option<String> {
    // Avoid parsing: most jobs set no user, and there may be very many.
    if !job.contains("\"user\":") {
        return None;
    }
    let job: serde_json::Value = serde_json::from_str(job).ok()?;
    Account::find(Some(job["spec"]["command"]["user"].as_str()?)).ok()?.rejection()
}

/// Whether this process has CAP_SETUID. Root lacks it in some containers, and other users may have
/// it.
fn may_change_user() -> bool {
    const SETUID: u32 = 7;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let rights = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let rights = rights.and_then(|rights| u64::from_str_radix(rights.trim(), 16).ok());
    rights.map_or(getuid().is_root(), |rights| rights >> SETUID & 1 == 1)
}

/// Finds a user among lines of `name:password:uid:gid:comment:home:shell`.
fn find(users: &str, user: &str) -> Option<Account> {
    let accounts = users.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, shell] = fields[..] else { return None };
        let text = |text: &str, default: &str| match text {
            "" => default.to_owned(),
            text => text.to_owned(),
        };
        Some(Account {
            name: name.to_owned(),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            home: text(home, "/"),
            shell: text(shell, "/bin/sh"),
        })
    });
    let mut accounts = accounts.collect::<Vec<_>>().into_iter();
    let number = user.parse::<u32>().ok();
    accounts.find(|account| account.name == user || number == Some(account.uid))
}

/// Collects a user's groups from lines of `name:password:gid:member,member`.
fn groups_of(groups: &str, user: &str, first: u32) -> Vec<u32> {
    let further = groups.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [_, _, gid, members] = fields[..] else { return None };
        members.split(',').any(|member| member == user).then(|| gid.parse::<u32>().ok())?
    });
    let mut all = vec![first];
    all.extend(further.filter(|gid| *gid != first));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_their_groups() {
        let users = "root:x:0:0:root:/root:/bin/bash\n# a comment\nbackup:x:34:34::/var/backups:\n";
        let root = find(users, "0").unwrap();
        assert_eq!((root.name.as_str(), root.home.as_str()), ("root", "/root"));
        let backup = find(users, "backup").unwrap();
        assert_eq!((backup.uid, backup.shell.as_str()), (34, "/bin/sh"));
        assert_eq!(find(users, "back"), None);
        let groups = "backup:x:34:\ntape:x:26:backup,other\nadm:x:4:other\n";
        assert_eq!(groups_of(groups, "backup", 34), [34, 26]);
    }
}
