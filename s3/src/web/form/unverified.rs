//! Bounds the number of forms whose signatures are not yet verified. A new form evicts the oldest, so that
//! anonymous callers cannot lock others out by sending forms slowly.

use crate::http::error::{Kind, Result};
use std::collections::VecDeque;
use std::sync::Mutex;
use tokio::sync::oneshot;

const FORMS_MAX: usize = 256;

/// One sender for each form, the oldest first. The form ends when its sender is dropped.
#[derive(Default)]
pub struct UnverifiedForms(Mutex<VecDeque<oneshot::Sender<()>>>);

impl UnverifiedForms {
    /// Runs the work that reads and checks the fields of a form, unless too many later forms arrive
    /// meanwhile.
    pub async fn run<T>(&self, verify: impl Future<Output = Result<T>>) -> Result<T> {
        let displaced = self.acquire_slot();
        tokio::select! {
            verified = verify => verified,
            _ = displaced => Err(Kind::SlowDown.because("too many forms are arriving at once; try again")),
        }
    }

    fn acquire_slot(&self) -> oneshot::Receiver<()> {
        let (place, displaced) = oneshot::channel();
        let mut places = self.0.lock().expect("never poisoned");
        places.retain(|place| !place.is_closed());
        if places.len() == FORMS_MAX {
            places.pop_front();
        }
        places.push_back(place);
        displaced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn slow_forms_make_way_for_a_new_one() {
        let forms = UnverifiedForms::default();
        let mut slow: Vec<_> =
            (0..FORMS_MAX).map(|_| Box::pin(forms.run::<()>(std::future::pending()))).collect();
        let mut ended = || slow.iter_mut().position(|form| form.now_or_never().is_some());
        assert_eq!(ended(), None);
        assert_eq!(forms.run(async { Ok(()) }).now_or_never(), Some(Ok(())));
        assert_eq!(ended(), Some(0));
    }
}
