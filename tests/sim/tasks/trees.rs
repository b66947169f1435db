//! Draws the requests that start or grow groups, and remembers what each has asked for.

use millpond_protocol::group::{After, GroupMessage, GroupOutputs};

use super::Tasks;
use super::event::{Role, SendOptions, Wait};
use super::plan::{idle_target, target};
use super::sender;
use crate::rng::Rng;

/// No request is drawn after this many sends, so that a group cannot grow for ever.
const SENDS_MAX: usize = 200;
/// The number of levels of follow-ups in one request.
const DEPTH_MAX: u32 = 3;
const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// A request, which is named by the number of its first send.
#[derive(Clone, Debug)]
pub struct Trees {
    pub first: usize,
    pub encoded: GroupOutputs,
}

struct Builder<'a> {
    tasks: &'a mut Tasks,
    rng: &'a mut Rng,
    roles: Vec<Role>,
}

impl Trees {
    /// Returns a follow-up with its parts. It has an idempotency key, so the request may be repeated.
    pub fn start(tasks: &mut Tasks, rng: &mut Rng) -> Option<Self> {
        Self::build(tasks, rng, |builder| {
            let key = format!("group-{}", builder.tasks.witness.sends.len());
            let mut top = builder.tree(Role::default(), 0);
            top.message = top.message.with_idempotency_key(key);
            vec![top]
        })
    }

    /// Returns the messages that a part adds to its own group.
    pub fn join(tasks: &mut Tasks, rng: &mut Rng) -> Option<Self> {
        Self::build(tasks, rng, |builder| {
            let role = Role { joins: true, ..Role::default() };
            Vec::from_iter((0..builder.rng.between(1, 3)).map(|_| builder.tree(role, 1)))
        })
    }

    fn build(
        tasks: &mut Tasks,
        rng: &mut Rng,
        draw: impl FnOnce(&mut Builder<'_>) -> Vec<GroupMessage>,
    ) -> Option<Self> {
        let first = tasks.witness.sends.len();
        if first >= SENDS_MAX {
            return None;
        }
        let roles = Vec::new();
        let mut builder = Builder { tasks, rng, roles };
        let encoded = GroupOutputs::encode(draw(&mut builder)).expect("the trees are valid");
        builder.tasks.witness.requests.insert(first, builder.roles);
        Some(Self { first, encoded })
    }
}

impl Builder<'_> {
    /// Draws a message below `depth` follow-ups, and then its parts.
    fn tree(&mut self, mut role: Role, depth: u32) -> GroupMessage {
        let rng = &mut *self.rng;
        let witness = &mut self.tasks.witness;
        let mut options = SendOptions {
            coalesce_key: None,
            debounce_ms: None,
            ..sender::draw_options(&self.tasks.plan, rng)
        };
        if depth == 0 || depth < DEPTH_MAX && rng.percent(15) {
            role.wait = Some(Wait {
                timeout_ms: *rng.pick(&[300, 2_000, WEEK_MS, WEEK_MS, WEEK_MS]),
                partial: rng.percent(30),
            });
            options.delay_ms = 0;
            options.key = options.key.filter(|_| !self.tasks.plan.rules.is_ordered());
        } else {
            role.is_idle = witness.idle_ids().is_some() && rng.percent(8);
        }
        role.part_key = (depth > 0 && rng.percent(40)).then(|| rng.below(4) as u8);

        let at = if role.is_idle { idle_target() } else { target() };
        let mut tree = GroupMessage::new(at.topic, sender::message(witness.sends.len(), options));
        tree.join = role.joins;
        tree.part_key = role.part_key.map(|key| vec![key].into());
        let part = Role { part_of: Some(self.roles.len()), ..Role::default() };
        witness.sends.push(options);
        self.roles.push(role);
        if let Some(wait) = role.wait {
            let count = *rng.pick(&[0, 1, 2, 3, 3, 6]);
            let mut after = After::new((0..count).map(|_| self.tree(part, depth + 1)).collect());
            after.timeout_ms = wait.timeout_ms;
            after.partial = wait.partial;
            tree.after = Some(after);
        }
        tree
    }
}
