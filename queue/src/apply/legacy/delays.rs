//! The rule of `Level::First` for delays: every record ends all delays that have elapsed, however
//! many there are.

use crate::limits::EXPIRE_MAX;
use crate::queue::Queue;

impl Queue {
    pub(in crate::apply) fn legacy_end_all_delays(&mut self) {
        let now = self.last;
        while let Some(&(due, id)) = self.delay_heads.first()
            && due <= now
        {
            self.delay_heads.pop_first();
            self.end_delays(id, |delays| delays.take_ready(now, EXPIRE_MAX as usize));
        }
    }
}
