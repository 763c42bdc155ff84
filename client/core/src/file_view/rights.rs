//! Tracks whether the kernel has the current mode and owner of a file. The kernel checks permissions against
//! its cached values, even if it has just ignored a reply with newer values.

use super::packed::{Packer, Unpacker};
use common::Time;

/// Mode, user and group.
pub type Rights = (u32, u32, u32);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReplyDelivery {
    /// A notification may have made the kernel ignore the reply.
    MaybeIgnored,
    InFlight,
    /// The kernel has sent another request since the reply, or the reply introduced the inode.
    #[default]
    Accepted,
}

/// The mode and owner in the last reply to the kernel, and whether the kernel has accepted them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KernelPermissions {
    rights: Option<Rights>,
    delivery: ReplyDelivery,
    /// When a notification last began or ended.
    notified_at: Time,
}

impl KernelPermissions {
    /// Records a reply to a request that the kernel sent before `asked`.
    pub fn on_answer(&mut self, rights: Rights, asked: Time) {
        if self.rights.replace(rights).is_some_and(|last| last != rights)
            || self.delivery == ReplyDelivery::MaybeIgnored
        {
            self.delivery =
                if asked > self.notified_at { ReplyDelivery::InFlight } else { ReplyDelivery::MaybeIgnored };
        }
    }

    pub fn on_request(&mut self) {
        if self.delivery == ReplyDelivery::InFlight {
            self.delivery = ReplyDelivery::Accepted;
        }
    }

    pub fn on_notification(&mut self, now: Time) {
        self.notified_at = now;
        if self.delivery == ReplyDelivery::InFlight {
            self.delivery = ReplyDelivery::MaybeIgnored;
        }
    }

    pub fn owner(&self) -> Option<u32> {
        self.rights.map(|(_, user, _)| user)
    }

    pub fn are_known(&self, rights: Rights) -> bool {
        self.rights.is_none_or(|last| last == rights) && self.delivery == ReplyDelivery::Accepted
    }

    pub fn pack(&self, to: &mut Packer) {
        let KernelPermissions { rights, delivery, notified_at } = *self;
        to.put(rights.is_none().into(), 0);
        if let Some((mode, user, group)) = rights {
            to.put(mode.into(), 0);
            to.put(user.into(), 0);
            to.put(group.into(), user.into());
        }
        let delivery = match delivery {
            ReplyDelivery::Accepted => 0,
            ReplyDelivery::InFlight => 1,
            ReplyDelivery::MaybeIgnored => 2,
        };
        to.put(delivery, 0);
        to.put(notified_at.0, 0);
    }

    pub fn unpack(from: &mut Unpacker) -> KernelPermissions {
        KernelPermissions {
            rights: (from.take(0) == 0).then(|| {
                let mode = from.take(0);
                let user = from.take(0);
                (mode as u32, user as u32, from.take(user) as u32)
            }),
            delivery: match from.take(0) {
                0 => ReplyDelivery::Accepted,
                1 => ReplyDelivery::InFlight,
                _ => ReplyDelivery::MaybeIgnored,
            },
            notified_at: Time(from.take(0)),
        }
    }
}
