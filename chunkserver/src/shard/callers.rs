//! Which callers may send what to a store's data port.

use common::wire::Caller;
use common::wire::access::{AccessList, StoreRight};
use common::wire::client_chunk::{Capability, ClientChunk};
use common::wire::frame::Kind;
use common::{ChunkHandle, ClientNumber, Code, Epoch, PeerIdentity, Principal, ServerId, StoreId};
use common_net::{StoreKey, capability};
use std::collections::{HashMap, HashSet};

/// Whether a caller may send frames of this kind. `server_of` returns the chunkserver that serves a store. A
/// chunkserver may act only as one of its own stores, whatever its `Hello` claims.
pub fn may_send(
    identity: &PeerIdentity,
    caller: &Caller,
    kind: Kind,
    server_of: impl Fn(StoreId) -> Option<ServerId>,
) -> bool {
    match (identity, kind) {
        (PeerIdentity::Open, _) => true,
        (
            PeerIdentity::Member { who: Principal::Client(_) | Principal::Master(_), .. },
            Kind::ClientChunk | Kind::LimitedRequest,
        ) => true,
        (PeerIdentity::Member { who: Principal::Server(server), .. }, Kind::Peer) => {
            matches!(caller, Caller::Store(store) if server_of(*store) == Some(*server))
        }
        _ => false,
    }
}

/// The access to a chunk that a client's request needs.
struct RequiredAccess {
    handle: ChunkHandle,
    write: bool,
    /// Whether a client that is limited to a directory may send the request at all.
    allows_capability: bool,
}

impl RequiredAccess {
    /// The match has no wildcard, so that each new kind of request needs an explicit decision.
    fn of(msg: &ClientChunk) -> RequiredAccess {
        let (handle, write, allows_limited) = match msg {
            ClientChunk::Read { handle, .. }
            | ClientChunk::ReadStrip { handle, .. }
            | ClientChunk::Settle { handle }
            | ClientChunk::Stat { handle } => (handle, false, true),
            // The segment files contain data of all clients.
            ClientChunk::Locate { handle, .. } => (handle, false, false),
            ClientChunk::Push { handle, .. }
            | ClientChunk::Write { handle, .. }
            | ClientChunk::Seal { handle }
            | ClientChunk::Truncated { handle, .. } => (handle, true, true),
            // Clients that are limited to a directory may not fork, and copy the data instead.
            ClientChunk::Fork { handle, .. } => (handle, true, false),
        };
        RequiredAccess { handle: *handle, write, allows_capability: allows_limited }
    }
}

/// The access list from the masters, indexed for lookups.
#[derive(Default)]
pub struct ServedCallers {
    clients: HashMap<ClientNumber, StoreRight>,
    removed_servers: HashSet<ServerId>,
    removed_masters: HashSet<u64>,
    /// Whether callers without a certificate are served, too.
    is_permissive: bool,
    /// The keys that verify capabilities, each with the number of the masters' secret that it derives from.
    capability_keys: Vec<(u8, StoreKey)>,
}

impl From<AccessList> for ServedCallers {
    fn from(list: AccessList) -> ServedCallers {
        ServedCallers {
            clients: list.clients.into_iter().collect(),
            removed_servers: list.removed.into_iter().collect(),
            removed_masters: list.removed_masters.into_iter().collect(),
            is_permissive: list.is_permissive,
            capability_keys: list
                .keys
                .into_iter()
                .map(|(number, key)| (number, StoreKey::from_secret(key)))
                .collect(),
        }
    }
}

impl ServedCallers {
    /// Whether a caller may send this request in this epoch. `Busy` means that the masters have not named the
    /// client yet: it may be new.
    pub fn check(
        &self,
        identity: &PeerIdentity,
        epoch: Epoch,
        msg: &ClientChunk,
        capability: Option<&Capability>,
    ) -> Result<(), Code> {
        let PeerIdentity::Member { who: Principal::Client(client), .. } = identity else { return Ok(()) };
        let needed = RequiredAccess::of(msg);
        match self.clients.get(client) {
            None => Err(Code::Busy),
            Some(StoreRight::Write) => Ok(()),
            Some(StoreRight::Read) if needed.write => Err(Code::NoRight),
            Some(StoreRight::Read) => Ok(()),
            Some(StoreRight::Capability) if !needed.allows_capability => Err(Code::NoRight),
            Some(StoreRight::Capability) => match capability {
                Some(capability) if self.allows(capability, *client, epoch, &needed) => Ok(()),
                // The client gets a fresh capability when it requests the chunk's `Config` from the masters.
                _ => Err(Code::NoCapability),
            },
        }
    }

    fn allows(
        &self,
        capability: &Capability,
        client: ClientNumber,
        epoch: Epoch,
        needed: &RequiredAccess,
    ) -> bool {
        let number = capability::secret_number(capability);
        let key = self.capability_keys.iter().find(|(known, _)| *known == number);
        (capability::allows_writing(capability) || !needed.write)
            && key.is_some_and(|(_, key)| key.check(client, needed.handle, epoch, capability))
    }

    /// Whether the certificate of a master or chunkserver was removed. `check` judges clients.
    pub fn has_removed(&self, identity: &PeerIdentity) -> bool {
        match identity {
            PeerIdentity::Member { who: Principal::Master(id), .. } => self.removed_masters.contains(id),
            PeerIdentity::Member { who: Principal::Server(id), .. } => self.removed_servers.contains(id),
            PeerIdentity::Member { who: Principal::Client(_), .. }
            | PeerIdentity::Open
            | PeerIdentity::Stranger => false,
        }
    }

    /// Whether this caller was served before this list replaced `earlier`, and is not any more.
    pub fn revokes(&self, earlier: &ServedCallers, identity: &PeerIdentity) -> bool {
        match identity {
            PeerIdentity::Member { who: Principal::Client(client), .. } => {
                earlier.clients.contains_key(client) && !self.clients.contains_key(client)
            }
            PeerIdentity::Open => earlier.is_permissive && !self.is_permissive,
            _ => self.has_removed(identity),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::{ChunkConfig, Piece};
    use common::{ClientId, PublicKey, RequestId, Secret};

    #[test]
    fn stores_speak_only_for_themselves_and_only_clients_and_masters_ask_for_data() {
        let member = |who| PeerIdentity::Member { who, key: PublicKey::default() };
        let server_of = |store: StoreId| (store.0 < 10).then_some(ServerId(store.0 / 2));
        let store = Caller::Store(StoreId(4));
        let stranger = Caller::Store(StoreId(10));
        let table = [
            // Identity, greeting, whether it may send `Peer` and `ClientChunk`.
            (PeerIdentity::Open, &store, [true, true]),
            (PeerIdentity::Stranger, &store, [false, false]),
            (PeerIdentity::Stranger, &Caller::Client, [false, false]),
            (member(Principal::Server(ServerId(2))), &store, [true, false]),
            (member(Principal::Server(ServerId(3))), &store, [false, false]),
            (member(Principal::Server(ServerId(2))), &stranger, [false, false]),
            (member(Principal::Server(ServerId(2))), &Caller::Client, [false, false]),
            (member(Principal::Server(ServerId(2))), &Caller::Server, [false, false]),
            (member(Principal::Client(ClientNumber(2))), &Caller::Client, [false, true]),
            (member(Principal::Client(ClientNumber(2))), &store, [false, true]),
            (member(Principal::Master(2)), &Caller::Client, [false, true]),
            (member(Principal::Master(2)), &store, [false, true]),
        ];
        for (identity, caller, expected) in table {
            let may = |kind| may_send(&identity, caller, kind, server_of);
            assert_eq!([may(Kind::Peer), may(Kind::ClientChunk)], expected, "{identity:?} as {caller:?}");
            assert_eq!(may(Kind::LimitedRequest), expected[1], "{identity:?} as {caller:?}");
        }
    }

    #[test]
    fn clients_do_what_their_right_allows_until_they_are_removed() {
        let client =
            |id| PeerIdentity::Member { who: Principal::Client(ClientNumber(id)), key: PublicKey::default() };
        let rights = [(1, StoreRight::Read), (2, StoreRight::Write), (3, StoreRight::Capability)];
        let clients = rights.map(|(id, right)| (ClientNumber(id), right)).to_vec();
        let earlier = ServedCallers::from(AccessList { clients, ..AccessList::default() });
        let handle = ChunkHandle(1);
        let reads = ClientChunk::Stat { handle };
        let writes = ClientChunk::Seal { handle };
        let table = [
            (client(1), [Ok(()), Err(Code::NoRight)]),
            (client(2), [Ok(()), Ok(())]),
            (client(3), [Err(Code::NoCapability), Err(Code::NoCapability)]),
            (client(4), [Err(Code::Busy), Err(Code::Busy)]),
        ];
        for (identity, expected) in table {
            let checked = |msg| earlier.check(&identity, Epoch(1), msg, None);
            assert_eq!([&reads, &writes].map(checked), expected, "{identity:?}");
        }
        let clients = vec![(ClientNumber(1), StoreRight::Read)];
        let now = ServedCallers::from(AccessList { clients, ..AccessList::default() });
        let ended = [1, 2, 4].map(|id| now.revokes(&earlier, &client(id)));
        // Client 4 is not named yet.
        assert_eq!(ended, [false, true, false]);
    }

    #[test]
    fn removed_servers_lose_their_connections() {
        let served = ServedCallers::from(AccessList {
            removed: vec![ServerId(5)],
            removed_masters: vec![2],
            ..AccessList::default()
        });
        let table = [
            (Principal::Master(1), false),
            (Principal::Master(2), true),
            (Principal::Server(ServerId(5)), true),
            (Principal::Server(ServerId(2)), false),
        ];
        for (who, is_removed) in table {
            let identity = PeerIdentity::Member { who, key: PublicKey::default() };
            assert_eq!(served.has_removed(&identity), is_removed, "{who}");
            assert_eq!(served.revokes(&ServedCallers::default(), &identity), is_removed, "{who}");
        }
    }

    /// One request of each kind for a chunk.
    fn requests(handle: ChunkHandle) -> Vec<ClientChunk> {
        let request = RequestId { client: ClientId(1), seq: 1 };
        let config = ChunkConfig {
            handle,
            epoch: Epoch(1),
            members: vec![],
            primary: StoreId(1),
            sealed: None,
            wait_ms: 0,
        };
        let piece = Piece::of(&[0]);
        vec![
            ClientChunk::Read { handle, offset: 0, len: 1, stale: false, from_disk: Default::default() },
            ClientChunk::Stat { handle },
            ClientChunk::Push { request, handle, index: 0, total: 1, chain: vec![], piece },
            ClientChunk::Write {
                request,
                lowest: 1,
                handle,
                offset: None,
                len: 1,
                inline: None,
                create: None,
            },
            ClientChunk::Seal { handle },
            ClientChunk::Truncated { handle, within: true },
            ClientChunk::Locate { handle, offset: 0, len: 1 },
            ClientChunk::Fork { handle, to: config },
            ClientChunk::ReadStrip { handle, offset: 0, len: 4096, from_disk: Default::default() },
        ]
    }

    /// `yes`: it is served. `right`: `NoRight`. `cap`: `NoCapability`.
    const EXPECTED: &str = "
                      read stat push  write seal  truncated locate fork  strip
        reader:none   yes  yes  right right right right     yes    right yes
        reader:write  yes  yes  right right right right     yes    right yes
        writer:none   yes  yes  yes   yes   yes   yes       yes    yes   yes
        writer:read   yes  yes  yes   yes   yes   yes       yes    yes   yes
        limited:none  cap  cap  cap   cap   cap   cap       right  right cap
        limited:read  yes  yes  cap   cap   cap   cap       right  right yes
        limited:write yes  yes  yes   yes   yes   yes       right  right yes
        limited:other cap  cap  cap   cap   cap   cap       right  right cap
        limited:chunk cap  cap  cap   cap   cap   cap       right  right cap
        limited:store cap  cap  cap   cap   cap   cap       right  right cap
        limited:old   cap  cap  cap   cap   cap   cap       right  right cap
        limited:any   cap  cap  cap   cap   cap   cap       right  right cap
    ";

    #[test]
    fn limited_clients_need_a_capability_for_each_request() {
        let secret = Secret(vec![7; 32]);
        let old = Secret(vec![8; 32]);
        let key = StoreKey::derive(&secret, StoreId(1));
        let rights = [(1, StoreRight::Read), (2, StoreRight::Write), (3, StoreRight::Capability)];
        let served = ServedCallers::from(AccessList {
            clients: rights.map(|(id, right)| (ClientNumber(id), right)).to_vec(),
            keys: vec![(5, key.secret())],
            ..AccessList::default()
        });
        let handle = ChunkHandle(9);
        let epoch = Epoch(4);
        let rows: Vec<_> = EXPECTED.trim().lines().skip(1).collect();
        assert_eq!(rows.len(), 12);
        for row in rows {
            let (name, expected) = row.trim().split_once(' ').unwrap();
            let (right, shown) = name.split_once(':').unwrap();
            let client = match right {
                "reader" => ClientNumber(1),
                "writer" => ClientNumber(2),
                _ => ClientNumber(3),
            };
            let (epoch, capability) = match shown {
                "none" => (epoch, None),
                "read" => (epoch, Some(key.sign(5, client, handle, epoch, false))),
                "write" => (epoch, Some(key.sign(5, client, handle, epoch, true))),
                "other" => (epoch, Some(key.sign(5, ClientNumber(4), handle, epoch, true))),
                "chunk" => (epoch, Some(key.sign(5, client, ChunkHandle(8), epoch, true))),
                "store" => {
                    (epoch, Some(StoreKey::derive(&secret, StoreId(2)).sign(5, client, handle, epoch, true)))
                }
                "old" => {
                    (epoch, Some(StoreKey::derive(&old, StoreId(1)).sign(4, client, handle, epoch, true)))
                }
                // To the core of a store, epoch 0 means any.
                "any" => (Epoch(0), Some(key.sign(5, client, handle, Epoch(0), true))),
                other => panic!("{other}"),
            };
            let identity = PeerIdentity::Member { who: Principal::Client(client), key: PublicKey::default() };
            let served = requests(handle).into_iter().map(|msg| {
                match served.check(&identity, epoch, &msg, capability.as_ref()) {
                    Ok(()) => "yes",
                    Err(Code::NoRight) => "right",
                    Err(Code::NoCapability) => "cap",
                    Err(other) => panic!("{other}"),
                }
            });
            assert_eq!(served.collect::<Vec<_>>(), expected.split_whitespace().collect::<Vec<_>>(), "{name}");
        }
    }
}
