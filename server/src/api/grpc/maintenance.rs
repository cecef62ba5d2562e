//! The Maintenance service: alarms, status, hashes, snapshots, and the transfer of leadership.

use super::response_header::CURRENT_REVISION;
use crate::api::grpc::frame;
use crate::api::grpc::limits::SNAPSHOT_PART_BYTES;
use crate::api::grpc::response::{End, Pieces};
use crate::api::grpc::server::Server;
use crate::api::grpc::session::Session;
use crate::api::grpc::status::Status;
use crate::config::{CLUSTER_VERSION, ETCD_VERSION};
use crate::etcd_files::Records;
use crate::etcd_files::export::Export;
use crate::telemetry;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::etcdserverpb::alarm_request::AlarmAction;
use mechi_proto::mechipb::command::Request;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// The number of the field `SnapshotResponse.blob`.
const BLOB_FIELD: u32 = 3;

/// `Maintenance.Alarm`. GET is a linearizable read, and the other actions go through the log.
pub async fn alarm(session: Session, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Status> {
    let action = AlarmAction::try_from(request.action)
        .map_err(|_| Status::unknown_enum_value("alarm action", request.action))?;
    // Only ACTIVATE refuses an unknown alarm type, on which etcd's members would panic. In GET and DEACTIVATE, such a
    // type simply matches no alarm.
    if action == AlarmAction::Activate && pb::AlarmType::try_from(request.alarm).is_err() {
        return Err(Status::unknown_enum_value("alarm type", request.alarm));
    }

    let mut response = match action {
        AlarmAction::Get => {
            let member = &session.server.member;
            member.linearize().await?;
            member.permit(&session.caller, &request)?;
            pb::AlarmResponse { header: None, alarms: alarms_of_type(member.status().alarms, request.alarm) }
        }
        AlarmAction::Activate | AlarmAction::Deactivate => match session.propose(Request::Alarm(request)).await? {
            Response::Alarm(response) => response,
            other => return Err(Status::unexpected_response("alarm", &other)),
        },
    };

    session.fill_header(&mut response.header);
    Ok(response)
}

/// Keeps the alarms of one type. The type NONE keeps all.
fn alarms_of_type(mut alarms: Vec<pb::AlarmMember>, alarm_type: i32) -> Vec<pb::AlarmMember> {
    if alarm_type != pb::AlarmType::None as i32 {
        alarms.retain(|alarm| alarm.alarm == alarm_type);
    }
    alarms
}

/// `Maintenance.Status`. It needs no leader.
pub async fn status(server: Arc<Server>, _: pb::StatusRequest) -> Result<pb::StatusResponse, Status> {
    let status = server.member.status();
    let mut response = status_response(server.member.header(CURRENT_REVISION), status);

    // During a downgrade, two fields show the lowered feature level in place of a version.
    let level = server.member.level();
    if level.is_lowered {
        response.downgrade_info = Some(pb::DowngradeInfo { enabled: true, target_version: level.number.to_string() });
    }
    if level.is_prepared {
        response.storage_version = level.number.to_string();
    }
    Ok(response)
}

fn status_response(header: pb::ResponseHeader, status: telemetry::status::Status) -> pb::StatusResponse {
    let mut errors = Vec::new();
    if status.leader == 0 {
        errors.push(Error::NoLeader.to_string());
    }
    errors.extend(status.alarms.iter().map(alarm_text));

    pb::StatusResponse {
        header: Some(header),
        version: ETCD_VERSION.to_owned(),
        db_size: status.db_size,
        leader: status.leader,
        raft_index: status.committed_index,
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: status.db_size_in_use,
        is_learner: status.is_learner,
        storage_version: CLUSTER_VERSION.to_owned(),
        db_size_quota: status.quota,
        downgrade_info: Some(pb::DowngradeInfo::default()),
    }
}

/// Formats an alarm as Go prints the message: fields that are zero are left out.
fn alarm_text(alarm: &pb::AlarmMember) -> String {
    let mut fields = Vec::new();
    if alarm.member_id != 0 {
        fields.push(format!("memberID:{}", alarm.member_id));
    }
    if alarm.alarm() != pb::AlarmType::None {
        fields.push(format!("alarm:{}", alarm.alarm().as_str_name()));
    }
    fields.join(" ")
}

/// `Maintenance.Defragment`. It returns at once and without a header, since space is reclaimed continuously.
pub async fn defragment(_: Arc<Server>, _: pb::DefragmentRequest) -> Result<pb::DefragmentResponse, Status> {
    Ok(pb::DefragmentResponse { header: None })
}

/// `Maintenance.Hash`: a checksum of the whole state, for tests. It differs from etcd's, which covers etcd's file.
pub async fn hash(server: Arc<Server>, _: pb::HashRequest) -> Result<pb::HashResponse, Status> {
    let hash = server.member.hash().await?;
    Ok(pb::HashResponse { header: Some(server.member.header(CURRENT_REVISION)), hash })
}

/// `Maintenance.HashKV`. The hash equals etcd's for the same history.
pub async fn hash_kv(server: Arc<Server>, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Status> {
    Ok(server.member.hash_kv(request.revision).await?)
}

/// `Maintenance.MoveLeader`. Only the leader accepts it, and the target must be a voter. The response has no header.
pub async fn move_leader(
    server: Arc<Server>,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Status> {
    let member = &server.member;
    let is_leader = member.status().leader == member.header(CURRENT_REVISION).member_id;
    if !is_leader {
        return Err(Error::NotLeader.into());
    }
    check_transferee(&member.members(), request.target_id)?;

    member.move_leader(request.target_id).await?;
    Ok(pb::MoveLeaderResponse { header: None })
}

fn check_transferee(members: &[pb::Member], target: u64) -> Result<(), Error> {
    let is_voter = members.iter().any(|member| member.id == target && !member.is_learner);
    if is_voter { Ok(()) } else { Err(Error::BadLeaderTransferee) }
}

/// `Maintenance.Snapshot`: streams the whole state as a database file of etcd, followed by its SHA-256.
///
/// A blocking thread makes the next part while the previous one is sent. No thread waits for the client.
pub async fn snapshot(server: Arc<Server>, _: pb::SnapshotRequest) -> Result<Pieces, Status> {
    let export = server.member.export().await.map_err(|why| Status::no_snapshot(format_args!("{why:#}")))?;
    let exporter = Exporter { remaining_bytes: export.bytes(), export };

    let parts = stream::try_unfold(exporter.spawn_next_part(), |pending: JoinHandle<Part>| async move {
        let Part { messages, exporter } = pending.await.map_err(|_| End::from(Error::Stopped))?;
        let messages = messages.map_err(|why| End::from(Status::no_snapshot(format_args!("{why:#}"))))?;
        Ok::<_, End>(messages.map(|messages| (stream::iter(messages), exporter.spawn_next_part())))
    });

    // Yield before each message, so that the thread also serves other clients.
    Ok(Box::pin(parts.try_flatten().and_then(async |message| {
        tokio::task::yield_now().await;
        Ok(message)
    })))
}

/// A snapshot that is being made.
struct Exporter {
    export: Export<Records>,
    /// The bytes of the database file that have not been put into a message yet, not counting the trailing checksum.
    remaining_bytes: u64,
}

/// The result of one step of an [`Exporter`].
struct Part {
    /// The messages in wire form; `None` after the end of the snapshot.
    messages: anyhow::Result<Option<Vec<Result<Bytes, End>>>>,
    /// The exporter, for the next step.
    exporter: Exporter,
}

impl Exporter {
    /// Makes the next part on a blocking thread.
    fn spawn_next_part(mut self) -> JoinHandle<Part> {
        tokio::task::spawn_blocking(move || {
            let messages = self.export.next(|part| snapshot_messages(part, &mut self.remaining_bytes));
            Part { messages, exporter: self }
        })
    }
}

/// Cuts a part of a snapshot into encoded `SnapshotResponse`s, and subtracts it from `remaining_bytes`.
fn snapshot_messages(part: &[u8], remaining_bytes: &mut u64) -> Vec<Result<Bytes, End>> {
    let mut messages = Vec::new();
    for blob in part.chunks(SNAPSHOT_PART_BYTES) {
        mechi_bulk::give_way();
        *remaining_bytes = remaining_bytes.saturating_sub(blob.len() as u64);

        let version = CLUSTER_VERSION.to_owned();
        let other_fields = pb::SnapshotResponse { remaining_bytes: *remaining_bytes, version, ..Default::default() };
        messages.push(frame::encode_with_field(&other_fields, BLOB_FIELD, blob).map_err(End::from));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarms() -> Vec<pb::AlarmMember> {
        vec![pb::AlarmMember { member_id: 7, alarm: 1 }, pb::AlarmMember { member_id: 9, alarm: 2 }]
    }

    #[test]
    fn status_lists_the_members_errors() {
        let status = telemetry::status::Status { alarms: alarms(), ..Default::default() };
        let response = status_response(pb::ResponseHeader::default(), status);
        assert_eq!(response.errors, ["etcdserver: no leader", "memberID:7 alarm:NOSPACE", "memberID:9 alarm:CORRUPT"]);
        let led = telemetry::status::Status { leader: 7, ..Default::default() };
        assert!(status_response(pb::ResponseHeader::default(), led).errors.is_empty());
    }

    #[test]
    fn alarms_are_listed_by_type_and_none_means_all() {
        assert_eq!(alarms_of_type(alarms(), 0), alarms());
        assert_eq!(alarms_of_type(alarms(), 2), alarms()[1..]);
    }

    #[test]
    fn leadership_moves_only_to_a_voter() {
        let members =
            [pb::Member { id: 1, ..Default::default() }, pb::Member { id: 2, is_learner: true, ..Default::default() }];
        assert_eq!(check_transferee(&members, 1), Ok(()));
        assert_eq!(check_transferee(&members, 2), Err(Error::BadLeaderTransferee));
        assert_eq!(check_transferee(&members, 3), Err(Error::BadLeaderTransferee));
    }
}
