//! Chooses the remedy for a damaged data directory. A node is replaced if other nodes have what it
//! has lost, and salvaged only if they do not.

use super::{MemberRole, Part, StoredMember, StoredState};

const IF_OTHERS_ARE_LOST: &str =
    "If the other nodes are lost too, compare all survivors with `corelane inspect DIR` first";

impl StoredState {
    /// The steps that bring back the node of this directory, whose `part` is damaged.
    pub fn remedy(&self, part: Part) -> String {
        let member = self.member.as_ref();

        match (part, member) {
            (Part::Keys | Part::Cluster, Some(member)) => self.remedy_for_member(part, member),
            (Part::Keys | Part::Cluster | Part::OwnJobs, None) => self.how_to_salvage(),
            (Part::OwnJobs, Some(_)) => {
                "move jobs/log away: the cluster's tasks are in another log".into()
            }
            (Part::Configuration, Some(_)) => {
                "move the file configuration away: the cluster's log restores it".into()
            }
            (Part::Configuration, None) => {
                "move the file configuration away to start without a configuration. Then restore a \
                 backup, or apply the documents again: that file has them as JSON"
                    .into()
            }
            (Part::Checkpoint, _) => {
                "start the node: it does not count its keys as a copy, and resyncs from one in sync. \
                 If there is none, `corelane salvage` keeps its keys"
                    .into()
            }
            (Part::Identity, _) => {
                "move the file identity away: the next cluster then gets a new one".into()
            }
        }
    }

    pub(super) fn how_to_salvage(&self) -> String {
        format!(
            "to copy all readable keys, tasks and documents to a new directory, run: corelane \
             salvage {} --to NEW_DIR",
            self.directory.display()
        )
    }

    fn remedy_for_member(&self, part: Part, member: &StoredMember) -> String {
        let directory = self.directory.display();
        let salvage = self.how_to_salvage();
        let number = member.node().map_or_else(|| "NODE".into(), |node| node.to_string());
        let remove = format!("`corelane cluster remove {number}` on another node");
        let rejoin = format!(
            "run {remove} and `corelane cluster leave {directory}` here, and let it join again. Its \
             keys stay"
        );

        let cache = member.cache();
        let copies = cache.iter().flat_map(|cache| &cache.other_copies);
        let copies: Vec<_> = copies.map(|node| format!("node {node}")).collect();
        let has_other_copies = match &cache {
            Some(_) => !copies.is_empty(),
            None => member.role() == MemberRole::ProxyOnly,
        };

        match (member.has_other_voters(), part) {
            (Some(false), _) if has_other_copies => format!(
                "this node is the only voter of its cluster; {salvage}\nThen start a new cluster with \
                 NEW_DIR. Other nodes had the keys in sync ({}): compare them with `corelane inspect \
                 DIR` before you empty one, and prefer an intact copy",
                copies.join(", ")
            ),
            (Some(false), _) => format!("this node is the only voter of its cluster; {salvage}"),
            (None, Part::Cluster) => {
                format!(
                    "if its cluster has other voters, replace this node: {rejoin}. Otherwise, {salvage}"
                )
            }
            (_, Part::Cluster) => format!(
                "other nodes have the cluster's tasks and documents, so replace this one: {rejoin}. \
                 {IF_OTHERS_ARE_LOST}"
            ),
            _ if has_other_copies => format!(
                "other nodes have the keys, tasks and documents, so replace this one: run {remove}, \
                 move {directory} away, and let it join with an empty directory. {IF_OTHERS_ARE_LOST}"
            ),
            _ if cache.is_some() => format!(
                "no other node had its keys in sync; {salvage}\nThen run {remove}, start NEW_DIR \
                 alone, and move its keys to the cluster with `corelane export` and `corelane import`"
            ),
            _ => format!(
                "other nodes have the tasks and documents, but not its keys; {salvage}\nThen run \
                 {remove} and `corelane cluster leave NEW_DIR` here, and let NEW_DIR join the cluster"
            ),
        }
    }
}
