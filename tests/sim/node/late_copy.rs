//! Cuts a node off or slows it down just after it has applied a write, so that its copy arrives
//! after the retry and after later writes. Drawn faults hardly ever hit that moment.

use super::Node;
use crate::faults::Fault;
use crate::io::{Event, Io};

impl Node {
    /// A keyed write gets its second copy from the client, after a timeout; any other from the node
    /// that has forwarded it.
    pub(super) fn strand_the_copy(&self, io: &mut Io, is_keyed: bool) {
        let now = io.queue.now();
        let per_million = if self.clock_ms > 0 { 500_000 } else { 100_000 };
        if io.next_late_copy.is_none_or(|next| now < next) || !io.rng.chance(per_million) {
            return;
        }

        let lasts = if is_keyed {
            io.rng.within(2_000_000, 5_000_000)
        } else {
            io.rng.within(500_000, 1_500_000)
        };
        if is_keyed {
            for other in (0..io.lives.len()).filter(|other| *other != self.host) {
                io.net.cut(self.host, other, Fault::Split);
                io.net.cut(other, self.host, Fault::Split);
            }
        } else {
            io.net.slow_down(self.host, lasts);
        }
        io.queue.after(lasts, Event::Mend);
        io.next_late_copy = Some(now + lasts + 500_000);
    }
}
