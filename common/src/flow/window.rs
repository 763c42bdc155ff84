//! Limits the bytes in flight to what their path has lately delivered in a given time. So a queue has the same
//! length in time at every speed, and nobody has to know that speed.

use crate::{Span, Time};

/// After a pause of this length, earlier deliveries say nothing about the path.
const IDLE_MAX: Span = Span::from_ms(2000);

/// Each `on_sent` needs an `on_delivered` or an `on_dropped` with the same size.
#[derive(Clone, Debug)]
pub struct Window {
    floor_bytes: u64,
    horizon: Span,
    bytes: u64,
    /// The delivered bytes, which fade with the horizon as their time constant. Idle time does not count.
    credit: u64,
    faded_at: Time,
}

impl Window {
    /// A window of `floor_bytes`, and of what is delivered within `horizon`. It doubles with each round trip
    /// until it has that size.
    pub fn new(floor_bytes: u64, horizon: Span) -> Window {
        Window { floor_bytes, horizon, bytes: 0, credit: 0, faded_at: Time(0) }
    }

    pub fn set_horizon(&mut self, horizon: Span) {
        self.horizon = horizon;
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn has_room(&self) -> bool {
        self.bytes < self.floor_bytes + self.credit
    }

    /// Whether nothing has been in flight for so long that the window begins at its floor again.
    pub fn is_cold(&self, now: Time) -> bool {
        self.bytes == 0 && now.since(self.faded_at) >= IDLE_MAX
    }

    pub fn on_sent(&mut self, now: Time, bytes: u64) {
        self.fade(now);
        self.bytes += bytes;
    }

    pub fn on_delivered(&mut self, now: Time, bytes: u64) {
        self.credit += bytes;
        self.on_dropped(now, bytes);
    }

    /// A request was refused or given up, or waits for something else than the path.
    pub fn on_dropped(&mut self, now: Time, bytes: u64) {
        self.fade(now);
        self.bytes -= bytes;
    }

    fn fade(&mut self, now: Time) {
        if self.is_cold(now) {
            self.credit = 0;
        } else if self.bytes > 0 {
            let horizon = u128::from(self.horizon.0);
            let passed = u128::from(now.since(self.faded_at).0);
            self.credit = (u128::from(self.credit) * horizon / (horizon + passed)) as u64;
        }
        self.faded_at = self.faded_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_the_rate_of_its_path_up_and_down() {
        const REQUEST: u64 = 1 << 20;
        let mut window = Window::new(REQUEST, Span::from_ms(200));
        let mut now = Time(0);
        for (service_ms, expected) in [(10, 21), (1, 201), (100, 3), (5000, 2)] {
            let mut depth = 0;
            for _ in 0..3000 {
                while window.has_room() {
                    window.on_sent(now, REQUEST);
                }
                depth = window.bytes() / REQUEST;
                now = now + Span::from_ms(service_ms);
                window.on_delivered(now, REQUEST);
            }
            assert_eq!(depth, expected, "at {service_ms} ms for a request");
        }
    }
}
