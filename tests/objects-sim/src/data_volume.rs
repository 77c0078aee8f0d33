//! A model of the data volume. A page holds one number, which names its content; 0 stands for zeroes.
//!
//! A request is carried out at any time after it was sent, even if its sender has died. Only a fence stops it.

use std::ops::Range;
use std::rc::Rc;

use xsan_meta_core::limits::PAGE;
use xsan_meta_core::proto::Extent;

use crate::Event;
use crate::runtime::{Mailbox, OUTSIDE, sleep};
use crate::world::{NODES, World};

/// A request for the pages of an extent.
#[derive(Clone, Copy, Debug)]
pub enum Io {
    Read,
    /// The first page gets this number, and each further page the next one.
    Write(u64),
    Zero,
}

/// The pages that a read has returned. `None`: the attachment has ended.
pub type Completion = Option<Vec<u64>>;

#[derive(Default)]
pub struct DataVolume {
    pages: Vec<u64>,
    /// The number of each node's present attachment.
    attachments: [u64; NODES],
}

impl DataVolume {
    pub const fn open(&self, node: usize) -> u64 {
        self.attachments[node]
    }

    pub const fn fence(&mut self, node: usize) {
        self.attachments[node] += 1;
    }

    /// The address of the first page in a range that does not read as zeroes.
    pub fn first_written(&self, range: Range<u64>) -> Option<u64> {
        let index = |address: u64| (address / PAGE).min(self.pages.len() as u64) as usize;
        let found = self.pages[index(range.start)..index(range.end)].iter().position(|page| *page != 0);
        found.map(|index| range.start + index as u64 * PAGE)
    }

    fn carry_out(&mut self, extent: Extent, io: Io) -> Vec<u64> {
        let range = (extent.offset / PAGE) as usize..(extent.end() / PAGE) as usize;
        self.pages.resize(self.pages.len().max(range.end), 0);
        let pages = &mut self.pages[range];
        match io {
            Io::Read => return pages.to_vec(),
            Io::Zero => pages.fill(0),
            Io::Write(first) => {
                for (page, new) in pages.iter_mut().zip(first..) {
                    assert!(*page == 0 || *page == new, "a write to {extent:?} finds the data {page:#x}");
                    *page = new;
                }
            }
        }
        Vec::new()
    }
}

/// Sends a request through an attachment of a node.
pub fn submit(
    world: &Rc<World>,
    node: usize,
    attachment: u64,
    extent: Extent,
    io: Io,
) -> Mailbox<Completion> {
    let (world, done) = (Rc::clone(world), Mailbox::default());
    let result = done.clone();
    OUTSIDE.spawn(async move {
        // Late requests matter most here, so they are more frequent than late messages.
        let is_late = world.plan.stall_one_in > 0 && world.strikes(40);
        sleep(if is_late { world.random.up_to(world.plan.stall) } else { world.delay() }).await;
        let is_attached = world.data.borrow().open(node) == attachment;
        world.trace(format_args!("node {node}: {io:x?} {extent:?}, attached: {is_attached}"));
        let pages = is_attached.then(|| world.data.borrow_mut().carry_out(extent, io));
        if !is_attached {
            world.count(Event::LateIoRefused);
        }
        sleep(world.delay()).await;
        done.push(pages);
    });
    result
}
