//! Makes and checks capabilities (`common::wire::client_chunk::Capability`). The masters make them for
//! clients that are limited to a directory, and each store checks those for itself.

use common::wire::client_chunk::Capability;
use common::{ChunkHandle, ClientNumber, Epoch, Secret, StoreId};
use ring::hmac;

/// The bit in byte 0 of a capability that allows writing.
const WRITE_BIT: u8 = 128;

/// The HMAC key for one store's capabilities. It is derived one-way from the masters' secret, so no store can
/// forge a capability for another store.
pub struct StoreKey {
    secret: Secret,
    mac: hmac::Key,
}

impl StoreKey {
    /// Derives a store's key from the masters' secret.
    pub fn derive(secret: &Secret, store: StoreId) -> StoreKey {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret.0);
        StoreKey::from_secret(Secret(hmac::sign(&secret, &store.0.to_le_bytes()).as_ref().to_vec()))
    }

    /// The key as a store receives it from the masters (`AccessList::keys`).
    pub fn from_secret(secret: Secret) -> StoreKey {
        let mac = hmac::Key::new(hmac::HMAC_SHA256, &secret.0);
        StoreKey { secret, mac }
    }

    /// The key material that the masters send to the store.
    pub fn secret(&self) -> Secret {
        self.secret.clone()
    }

    /// Signs a capability to read, or also write, one chunk in one epoch. `number` identifies the masters'
    /// secret. `epoch` must not be 0, which stores treat as any epoch.
    pub fn sign(
        &self,
        number: u8,
        client: ClientNumber,
        handle: ChunkHandle,
        epoch: Epoch,
        write: bool,
    ) -> Capability {
        let kind = number % WRITE_BIT + if write { WRITE_BIT } else { 0 };
        let mut text = [0; 21];
        text[0] = kind;
        text[1..5].copy_from_slice(&client.0.to_le_bytes());
        text[5..13].copy_from_slice(&handle.0.to_le_bytes());
        text[13..].copy_from_slice(&epoch.0.to_le_bytes());
        let tag = hmac::sign(&self.mac, &text);
        let mut bytes = [kind; 16];
        bytes[1..].copy_from_slice(&tag.as_ref()[..15]);
        Capability(bytes)
    }

    /// Whether a capability is for this client, chunk and epoch.
    pub fn check(
        &self,
        client: ClientNumber,
        handle: ChunkHandle,
        epoch: Epoch,
        capability: &Capability,
    ) -> bool {
        let number = secret_number(capability);
        let expected = self.sign(number, client, handle, epoch, allows_writing(capability));
        // Compare in constant time, so that timing does not leak the expected tag.
        let differs = expected.0.iter().zip(&capability.0).fold(0, |differs, (a, b)| differs | (a ^ b));
        epoch.0 != 0 && differs == 0
    }
}

/// The number of the masters' secret by which a capability was made.
pub fn secret_number(capability: &Capability) -> u8 {
    capability.0[0] % WRITE_BIT
}

/// Whether a capability allows writing, if it is genuine.
pub fn allows_writing(capability: &Capability) -> bool {
    capability.0[0] >= WRITE_BIT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_capability_is_for_one_client_chunk_store_epoch_right_and_secret() {
        let secret = Secret(vec![1; 32]);
        let other = Secret(vec![2; 32]);
        let client = ClientNumber(3);
        let handle = ChunkHandle(4);
        let epoch = Epoch(5);
        let key = StoreKey::derive(&secret, StoreId(2));
        let at_the_store = StoreKey::from_secret(key.secret());
        for write in [false, true] {
            let made = key.sign(7, client, handle, epoch, write);
            assert_eq!((secret_number(&made), allows_writing(&made)), (7, write));
            assert!(at_the_store.check(client, handle, epoch, &made));
            assert!(!key.check(ClientNumber(4), handle, epoch, &made), "another client");
            assert!(!key.check(client, ChunkHandle(5), epoch, &made), "another chunk");
            assert!(!key.check(client, handle, Epoch(6), &made), "another epoch");
            assert!(
                !StoreKey::derive(&secret, StoreId(3)).check(client, handle, epoch, &made),
                "another store"
            );
            assert!(
                !StoreKey::derive(&other, StoreId(2)).check(client, handle, epoch, &made),
                "another secret"
            );
            for byte in 0..16 {
                // In byte 0, this changes the number and the right.
                for bit in [1, WRITE_BIT] {
                    let mut changed = made;
                    changed.0[byte] ^= bit;
                    assert!(!key.check(client, handle, epoch, &changed), "byte {byte}, bit {bit}");
                }
            }
        }
        let any = key.sign(7, client, handle, Epoch(0), true);
        assert!(!key.check(client, handle, Epoch(0), &any), "epoch 0 means any epoch");
    }
}
