//! Whether the kernel has the mode and owner of a file. It checks permissions with those that it has, also if it has just
//! ignored newer ones.

use common::Time;

/// Mode, user and group.
pub type Rights = (u32, u32, u32);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Delivery {
    /// A notification may have voided the answer.
    Voided,
    OnItsWay,
    /// The kernel has asked again since the answer, or has got the inode with it.
    #[default]
    Taken,
}

/// The rights in the last answer.
#[derive(Debug, Default)]
pub(super) struct ToldRights {
    rights: Option<Rights>,
    delivery: Delivery,
    /// When a notification last began or ended.
    notified: Time,
}

impl ToldRights {
    /// The kernel gets an answer for which it asked before this time.
    pub fn on_answer(&mut self, rights: Rights, asked: Time) {
        if self.rights.replace(rights).is_some_and(|last| last != rights) || self.delivery == Delivery::Voided
        {
            self.delivery = if asked > self.notified { Delivery::OnItsWay } else { Delivery::Voided };
        }
    }

    pub fn on_request(&mut self) {
        if self.delivery == Delivery::OnItsWay {
            self.delivery = Delivery::Taken;
        }
    }

    pub fn on_notification(&mut self, now: Time) {
        self.notified = now;
        if self.delivery == Delivery::OnItsWay {
            self.delivery = Delivery::Voided;
        }
    }

    pub fn are_known(&self, rights: Rights) -> bool {
        self.rights.is_none_or(|last| last == rights) && self.delivery == Delivery::Taken
    }
}
