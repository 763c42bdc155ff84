//! What is sent and written, in words. The chunk is named unless it is `c1`.

use chunkserver_core::io::{Input, QueryKind};
use chunkserver_core::store::format::{
    BATCH_HEADER_BYTES, BatchHeader, CheckpointEntry, Record, RecordPlace, decode_records,
};
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{Answers, LogPoint, Peer, WriteOp};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, Epoch, RequestId, StoreId};

fn chunk(handle: ChunkHandle) -> String {
    format!("c{}", handle.0)
}

/// Before what is said of a chunk.
pub fn of(handle: ChunkHandle) -> String {
    if handle == ChunkHandle(1) { String::new() } else { format!("{}: ", chunk(handle)) }
}

fn stores(stores: &[StoreId]) -> String {
    stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join(" ")
}

pub fn data(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.len() <= 32 && !text.contains(char::is_control) => format!("{text:?}"),
        _ => format!("{} bytes", bytes.len()),
    }
}

fn request(id: RequestId) -> String {
    let client = char::from_u32(id.client.0 as u32).expect("clients are letters");
    format!("{client}{}", id.seq)
}

fn record(point: LogPoint) -> String {
    let (origin, serial) = point;
    format!("{serial} of epoch {}", origin.epoch.number())
}

fn write(op: &WriteOp, bytes: &str) -> String {
    format!("{} {} {bytes} at {}", op.serial, request(op.request), op.offset)
}

fn replies(all: &[Answers]) -> String {
    let ids =
        all.iter().flat_map(|of| of.answers.iter().map(|a| RequestId { client: of.client, seq: a.seq }));
    format!("replies to {}", ids.map(request).collect::<Vec<_>>().join(" "))
}

pub fn config(config: &ChunkConfig) -> String {
    let ChunkConfig { handle, epoch, primary, members, sealed, wait_ms } = config;
    let mut text =
        format!("{}epoch {}, primary {primary}, replicas {}", of(*handle), epoch.number(), stores(members));
    if let Some(length) = sealed {
        text += &format!(", sealed at {length} bytes");
    }
    if *wait_ms > 0 {
        text += &format!(", commit nothing for {wait_ms} ms");
    }
    text
}

pub fn peer(msg: &Peer, bytes: &[u8]) -> String {
    let bytes = data(bytes);
    match msg {
        Peer::Forward { request: id, .. } => format!("data of {}: {bytes}", request(*id)),
        Peer::PieceStaged { request: id, refused: None, .. } => format!("data of {} is staged", request(*id)),
        Peer::PieceStaged { request: id, refused: Some(code), .. } => {
            format!("data of {} refused: {}", request(*id), code.name())
        }
        Peer::Apply { handle, op, inline, committed, .. } => {
            let bytes = if inline.is_some() { bytes } else { format!("{} staged bytes", op.len) };
            format!("{}apply {}; committed {committed}", of(*handle), write(op, &bytes))
        }
        Peer::Applied { handle, serial, .. } => format!("{}durable up to {serial}", of(*handle)),
        Peer::ApplyRefused { handle, epoch, code, .. } => {
            format!("{}refused in epoch {}: {}", of(*handle), epoch.number(), code.name())
        }
        Peer::Commit { handle, committed, .. } => format!("{}committed up to {committed}", of(*handle)),
        Peer::AskCommit { handle, .. } => format!("{}what is committed?", of(*handle)),
        Peer::NewEpoch { config: new } => format!("new {}", config(new)),
        Peer::Tail { handle, epoch, committed, tail, .. } => {
            let tail: Vec<String> = tail.iter().copied().map(record).collect();
            let tail = if tail.is_empty() { "nothing".to_owned() } else { tail.join(", ") };
            format!(
                "{}epoch {} is durable; committed {committed}, uncommitted: {tail}",
                of(*handle),
                epoch.number()
            )
        }
        Peer::Adopt { handle, keep, .. } => format!("{}truncate the log after {keep}", of(*handle)),
        Peer::Adopted { handle, .. } => format!("{}truncated", of(*handle)),
        Peer::Fetch { handle, serial, .. } => format!("{}fetch {serial}", of(*handle)),
        Peer::Fetched { handle, op, .. } => format!("{}fetched {}", of(*handle), write(op, &bytes)),
        Peer::Copy { copy, since, from, is_last_round: halt, .. } => {
            let pause = if *halt { "pause writes, and " } else { "" };
            format!("{}{pause}copy what is newer than {since}, from byte {from}", of(copy.handle))
        }
        Peer::CopyData { copy, piece: Some((at, _)), committed, .. } => {
            format!("{}copy {bytes} at {at}; committed {}", of(copy.handle), committed.1)
        }
        Peer::CopyData { copy, piece: None, committed, .. } => {
            format!("{}nothing more; committed {}", of(copy.handle), committed.1)
        }
        Peer::CopyAnswers { copy, .. } => format!("{}copy the remembered replies", of(copy.handle)),
        Peer::CopiedAnswers { copy, answers, .. } => {
            format!("{}remembered {}", of(copy.handle), replies(answers))
        }
        Peer::Copied { copy, point } => format!("{}copied up to {}, durable", of(copy.handle), point.1),
        Peer::CopyRefused { copy, code } => format!("{}copy refused: {}", of(copy.handle), code.name()),
        Peer::Fork { handle, point, config: new, .. } => {
            format!("{}clone into {} at {}", of(*handle), chunk(new.handle), point.1)
        }
        Peer::Strips(message) => format!("{message:?}"),
        Peer::Forked { handle, to, .. } => format!("{}{} is durable", of(*handle), chunk(*to)),
        Peer::Pace(_) => "pace".into(),
        Peer::SlowStore { suspect } => format!("{suspect} is slow"),
        Peer::LastRecord { handle, last, .. } => {
            format!("{}the last record is {}", of(*handle), last.map_or("none".into(), record))
        }
    }
}

pub fn query(handle: ChunkHandle, what: &QueryKind) -> String {
    let text = match what {
        QueryKind::Confirm => "which configuration?".to_owned(),
        QueryKind::Takeover { .. } => "new epoch, please: it is unknown what the others hold".to_owned(),
        QueryKind::Silent { suspect: accused, .. } => format!("{accused} does not answer"),
        QueryKind::Slow { suspect: accused, .. } => format!("{accused} is slow"),
        QueryKind::Seal { length, .. } => format!("seal at {length} bytes"),
        QueryKind::Overwritten => "the chunk was overwritten".to_owned(),
        QueryKind::Corrupt { .. } => "this replica is corrupt".to_owned(),
        QueryKind::Join { replica: learner, .. } => format!("{learner} holds everything: add it"),
        QueryKind::Switch { .. }
        | QueryKind::Job { .. }
        | QueryKind::ConfirmCoded
        | QueryKind::Uncode { .. }
        | QueryKind::ListCopies
        | QueryKind::ReplicaMissing { .. }
        | QueryKind::StripMissing => format!("{what:?}"),
        QueryKind::Fork { .. } => "does a snapshot need the chunk as it is?".to_owned(),
        QueryKind::Forked { to, length, .. } => format!("all replicas hold {}, {length} bytes", chunk(*to)),
    };
    format!("{}{text}", of(handle))
}

/// The masters' answer to a query.
pub fn from_masters(input: &Input) -> String {
    match input {
        Input::MasterAnswer { answer: Ok(new), .. } => config(new),
        Input::MasterAnswer { handle, answer: Err(refusal), .. } => {
            format!("{}refused: {}", of(*handle), refusal.code.name())
        }
        Input::ForkAnswer { to: Some(new), snapshot, .. } => {
            format!("snapshot {snapshot} needs it: clone it into {}", chunk(new.handle))
        }
        Input::ForkAnswer { to: None, .. } => "no snapshot needs it".to_owned(),
        Input::OverwritesReported { is_done: true, .. } => "the file has new times".to_owned(),
        other => panic!("the masters do not send {other:?}"),
    }
}

/// An instruction of the masters.
pub fn removal(removal: &ReplicaRemoval) -> String {
    match removal.epoch {
        Epoch::DELETED => format!("{}delete the chunk", of(removal.handle)),
        epoch => format!("{}no replica from epoch {} on", of(removal.handle), epoch.number()),
    }
}

pub fn reply(msg: &ClientChunkReply, bytes: &[u8]) -> String {
    match msg {
        ClientChunkReply::Staged => "staged".to_owned(),
        ClientChunkReply::Written { offset, serial, .. } => format!("written at {offset} as {serial}"),
        ClientChunkReply::Data { .. } => data(bytes),
        ClientChunkReply::Sealed { length } => format!("sealed at {length} bytes"),
        ClientChunkReply::Forked { length } => format!("cloned, {length} bytes"),
        ClientChunkReply::Refused(refusal) => format!("refused: {}", refusal.code.name()),
        ClientChunkReply::Stat { length, .. } => format!("{length} bytes are committed"),
        ClientChunkReply::Located { .. } | ClientChunkReply::Working { .. } => format!("{msg:?}"),
    }
}

/// The records of a write to the log.
pub fn log(group: &[u8]) -> String {
    let header = BatchHeader::decode(group).expect("the log has whole groups");
    let body = &group[BATCH_HEADER_BYTES..][..header.body_len as usize];
    let records = decode_records(body).expect("the log has whole records");
    records.iter().map(log_record).collect::<Vec<_>>().join("; ")
}

fn log_record(record: &Record) -> String {
    match record {
        Record::Config(new) => config(new),
        Record::Write { handle, op, place } => {
            let bytes = match place {
                RecordPlace::Inline { data: inline, .. } => data(&inline.0),
                RecordPlace::Runs(_) => format!("{} bytes on disk", op.len),
            };
            format!("{}{}", of(*handle), write(op, &bytes))
        }
        Record::Committed { handle, serial } => format!("{}committed {serial}", of(*handle)),
        Record::TruncateTail { handle, keep } => format!("{}truncated after {keep}", of(*handle)),
        Record::Removed { handle, epoch: Epoch::DELETED } => format!("{}deleted", of(*handle)),
        Record::Removed { handle, epoch } | Record::Discarded { handle, epoch } => {
            format!("{}no replica from epoch {} on", of(*handle), epoch.number())
        }
        Record::Install { dump, .. } => {
            let CheckpointEntry::Chunk(chunk) = &dump[0] else { panic!("a copy begins with its chunk") };
            let length = chunk.length;
            let last = chunk.last_committed.1;
            let replies = replies(&chunk.answers);
            format!("{}whole copy: {length} bytes up to {last}, {replies}", of(chunk.config.handle))
        }
        Record::Fork { handle, config, .. } => format!("{}cloned into {}", of(*handle), chunk(config.handle)),
    }
}
