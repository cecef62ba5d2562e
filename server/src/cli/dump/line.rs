//! Formats a command from the WAL, or a key, as one line of bounded length.

use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Command, command::Request};
use pb::request_op::Request as Op;

/// Bytes of a key or a value that are shown.
const BYTES_SHOWN: usize = 64;

/// Operations of a transaction that are shown.
const OPS_SHOWN: usize = 8;

/// Shows bytes as quoted text, with unprintable bytes escaped and long values truncated.
pub(super) fn bytes(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(BYTES_SHOWN)];
    match bytes.len() - shown.len() {
        0 => format!("\"{}\"", shown.escape_ascii()),
        _ => format!("\"{}\"… ({} bytes)", shown.escape_ascii(), bytes.len()),
    }
}

/// Shows only how many bytes there are.
pub(super) fn size(bytes: &[u8]) -> String {
    format!("({} bytes)", bytes.len())
}

/// How to show a value: [`bytes()`] or [`size`].
type ShowValue = fn(&[u8]) -> String;

/// Shows a range of keys.
fn keys(key: &[u8], end: &[u8]) -> String {
    match end {
        [] => bytes(key),
        [0] => format!("from {}", bytes(key)),
        end => format!("{} to {}", bytes(key), bytes(end)),
    }
}

/// Shows one command.
pub(super) fn command(command: &Command, value: ShowValue) -> String {
    let Some(request) = &command.request else { return "nothing that this version knows".to_owned() };
    match request {
        Request::Put(request) => put(request, value),
        Request::DeleteRange(request) => delete(request),
        Request::Txn(request) => txn(request, 0, value),
        Request::Compaction(request) => {
            format!("compact to {}{}", request.revision, flag(request.physical, "physical"))
        }
        Request::LeaseGrant(request) => format!("grant lease {:016x} for {} s", request.id, request.ttl),
        Request::LeaseRevoke(request) => format!("revoke lease {:016x}", request.id),
        Request::LeaseExpire(request) => {
            format!("expire lease {:016x} granted at {} in term {}", request.id, request.grant_index, request.term)
        }
        Request::LeaseCheckpoint(request) => {
            let first = request.checkpoints.iter().take(OPS_SHOWN);
            let shown: Vec<_> = first.map(|lease| format!("{:016x} {} s", lease.id, lease.remaining_ttl)).collect();
            format!("note the time left of {} leases: {}", request.checkpoints.len(), shown.join(", "))
        }
        Request::Alarm(request) => format!(
            "alarm {} {} of member {:x}",
            request.action().as_str_name(),
            request.alarm().as_str_name(),
            request.member_id
        ),
        Request::MemberPublish(request) => {
            let urls = bytes(request.client_urls.join(",").as_bytes());
            format!("member {:x} is {} at {urls}", request.member_id, bytes(request.name.as_bytes()))
        }
        Request::ClusterInit(request) => {
            let members: Vec<_> = request.members.iter().map(|member| format!("{:x}", member.id)).collect();
            format!("cluster {:x} begins with members {}", request.cluster_id, members.join(", "))
        }
        Request::MemberAdd(request) => {
            let member = request.member.clone().unwrap_or_default();
            let urls = bytes(member.peer_ur_ls.join(",").as_bytes());
            format!("add member {:x} at {urls}{}", member.id, flag(member.is_learner, "learner"))
        }
        Request::MemberRemove(request) => format!("remove member {:x}", request.id),
        Request::GuardedRemove(request) => format!("remove member {:x}", request.id),
        Request::MemberUpdate(request) => {
            format!("member {:x} is at {}", request.id, bytes(request.peer_ur_ls.join(",").as_bytes()))
        }
        Request::MemberPromote(request) => format!("let member {:x} vote", request.id),
        Request::JoinToken(token) => format!("create a join token for {} ms", token.ttl_ms),
        Request::Join(join) => {
            let member = join.add.as_ref().and_then(|add| add.member.as_ref());
            format!("add member {:x} with a join token", member.map_or(0, |member| member.id))
        }
        Request::QuotaSet(set) => {
            let rule = set.rule.clone().unwrap_or_default();
            let limits = format!("{} keys, {} bytes, {} bytes/s", rule.keys, rule.bytes, rule.write_rate);
            format!(
                "limit {} at depth {} to {limits}{}",
                bytes(&rule.prefix),
                rule.depth,
                flag(rule.only_reports, "report")
            )
        }
        Request::QuotaDelete(rule) => {
            format!("delete the quota rule of {} at depth {}", bytes(&rule.prefix), rule.depth)
        }
        Request::JoinExpire(_) => "expire a join token".to_owned(),
        Request::ClusterReset(request) => format!(
            "cluster {:x} begins with member {:x} and this data, its revision {} higher",
            request.cluster_id, request.member_id, request.bump_revision
        ),
        Request::Downgrade(request) => format!("lower the feature level to {}", request.level),
        Request::FeatureLevel(request) => format!("raise the feature level to {}", request.level),
        Request::AuthEnable(_) => "enable authentication".to_owned(),
        Request::AuthDisable(_) => "disable authentication".to_owned(),
        Request::TokenGrant(request) => format!("give {} a token", name(&request.user)),
        Request::UserAdd(request) => {
            let no_password = request.options.unwrap_or_default().no_password;
            format!("add user {}{}", name(&request.name), if no_password { " without a password" } else { "" })
        }
        Request::UserChangePassword(request) => format!("change the password of user {}", name(&request.name)),
        Request::UserDelete(request) => format!("delete user {}", name(&request.name)),
        Request::UserGrantRole(request) => {
            format!("grant role {} to user {}", name(&request.role), name(&request.user))
        }
        Request::UserRevokeRole(request) => {
            format!("revoke role {} from user {}", name(&request.role), name(&request.name))
        }
        Request::RoleAdd(request) => format!("add role {}", name(&request.name)),
        Request::RoleDelete(request) => format!("delete role {}", name(&request.role)),
        Request::RoleGrantPermission(request) => {
            let permission = request.perm.clone().unwrap_or_default();
            let kind = permission.perm_type().as_str_name();
            format!("grant {kind} of {} to role {}", keys(&permission.key, &permission.range_end), name(&request.name))
        }
        Request::RoleRevokePermission(request) => {
            format!("revoke {} from role {}", keys(&request.key, &request.range_end), name(&request.role))
        }
    }
}

fn name(name: &str) -> String {
    bytes(name.as_bytes())
}

fn put(request: &pb::PutRequest, value: ShowValue) -> String {
    let mut line = format!("put {} = {}", bytes(&request.key), value(&request.value));
    if request.lease != 0 {
        line += &format!(" lease {:016x}", request.lease);
    }
    line += &flag(request.ignore_value, "ignore_value");
    line += &flag(request.ignore_lease, "ignore_lease");
    line += &flag(request.prev_kv, "prev_kv");
    line
}

fn delete(request: &pb::DeleteRangeRequest) -> String {
    format!("delete {}{}", keys(&request.key, &request.range_end), flag(request.prev_kv, "prev_kv"))
}

/// Shows a transaction that is nested in `depth` others.
fn txn(request: &pb::TxnRequest, depth: usize, value: ShowValue) -> String {
    let compares = list(&request.compare, |compare| {
        let target = compare.target().as_str_name().to_lowercase();
        format!("{target} of {} {}", keys(&compare.key, &compare.range_end), right_side(compare, value))
    });
    let ops = |ops: &[pb::RequestOp]| list(ops, |op| self::op(op, depth, value));
    format!("txn if [{compares}] then [{}] else [{}]", ops(&request.success), ops(&request.failure))
}

fn op(op: &pb::RequestOp, depth: usize, value: ShowValue) -> String {
    match &op.request {
        Some(Op::RequestRange(request)) => format!("get {}", keys(&request.key, &request.range_end)),
        Some(Op::RequestPut(request)) => put(request, value),
        Some(Op::RequestDeleteRange(request)) => delete(request),
        // Show one level of nested txns; more would be unreadable.
        Some(Op::RequestTxn(request)) if depth == 0 => txn(request, depth + 1, value),
        Some(Op::RequestTxn(_)) => "txn …".to_owned(),
        None => "nothing".to_owned(),
    }
}

/// Shows the operator of a comparison, and the value that it compares with.
fn right_side(compare: &pb::Compare, value: ShowValue) -> String {
    use pb::compare::TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let sign = match compare.result() {
        pb::compare::CompareResult::Equal => "=",
        pb::compare::CompareResult::Greater => ">",
        pb::compare::CompareResult::Less => "<",
        pb::compare::CompareResult::NotEqual => "!=",
    };
    match &compare.target_union {
        Some(Version(number) | CreateRevision(number) | ModRevision(number)) => format!("{sign} {number}"),
        Some(Lease(id)) => format!("{sign} {id:016x}"),
        Some(Value(compared)) => format!("{sign} {}", value(compared)),
        None => format!("{sign} 0"),
    }
}

/// Shows the first items, and counts the rest.
fn list<T>(all: &[T], show: impl Fn(&T) -> String) -> String {
    let mut shown: Vec<_> = all.iter().take(OPS_SHOWN).map(show).collect();
    if all.len() > OPS_SHOWN {
        shown.push(format!("… {} more", all.len() - OPS_SHOWN));
    }
    shown.join(", ")
}

/// Returns a space and the option's name if the option is set, and otherwise nothing.
fn flag(is_set: bool, name: &str) -> String {
    if is_set { format!(" {name}") } else { String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(request: Request) -> String {
        command(&Command { request: Some(request), ..Default::default() }, bytes)
    }

    #[test]
    fn a_command_is_one_line_of_bounded_length() {
        let put = pb::PutRequest { key: "a\nb\x00".into(), value: "1".into(), lease: 7, ..Default::default() };
        assert_eq!(shown(Request::Put(put.clone())), r#"put "a\nb\x00" = "1" lease 0000000000000007"#);
        let all = pb::DeleteRangeRequest { key: "k".into(), range_end: vec![0].into(), prev_kv: true };
        assert_eq!(shown(Request::DeleteRange(all)), r#"delete from "k" prev_kv"#);
        let large = pb::PutRequest { key: "k".into(), value: vec![b'x'; 1 << 20].into(), ..Default::default() };
        let line = shown(Request::Put(large.clone()));
        assert!(line.ends_with("… (1048576 bytes)") && line.len() < 200, "{line}");

        let compare = pb::Compare {
            key: "k".into(),
            target: pb::compare::CompareTarget::Mod.into(),
            result: pb::compare::CompareResult::Equal.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(5)),
            ..Default::default()
        };
        let op = |request| pb::RequestOp { request: Some(request) };
        let inner =
            pb::TxnRequest { success: vec![op(Op::RequestTxn(pb::TxnRequest::default()))], ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![compare],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestTxn(inner))],
            failure: vec![op(Op::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() }))],
        };
        assert_eq!(
            shown(Request::Txn(txn)),
            r#"txn if [mod of "k" = 5] then [put "a\nb\x00" = "1" lease 0000000000000007, txn if [] then [txn …] else []] else [get "k"]"#
        );
        let wide = pb::TxnRequest { success: vec![op(Op::RequestPut(large)); 128], ..Default::default() };
        assert!(shown(Request::Txn(wide)).len() < 2_000);
    }
}
