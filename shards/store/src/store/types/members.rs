//! The members and scores of a large sorted set, addressed by stable IDs.
//!
//! Members are packed sixteen to a page, without pointers. IDs of removed members are reused.
//!
//! ```text
//! ID      = 16 * page + index in the page
//! member  = string of: u8 n | the first n bytes of the score | name      (ranking::Code)
//! removed = an empty string, or nothing at the end of a page
//! ```

#![forbid(unsafe_code)]

use super::packed::{Length, splice, string, string_end};
use super::ranking::{Code, decode};
use crate::pace;

/// Sorted set members per page of the member arena.
const PAGE: u32 = 16;
/// Number of pages per chunk of a sorted set's member arena. Pages are listed in chunks so that
/// growth never copies a long list.
const CHUNK: usize = 256;
/// Fixed memory overhead of each page of a sorted set's member arena, in bytes.
const PAGE_COST: usize = size_of::<Vec<u8>>();
/// Allocator overhead of each non-empty page of a sorted set's member arena, in bytes.
const ALLOCATION_COST: usize = 16;
/// An arena of sorted set members with their scores.
#[derive(Debug)]
pub(in crate::store) struct Members {
    chunks: Vec<Vec<Vec<u8>>>,
    pages: u32,
    /// Pages with fewer than [`PAGE`] members.
    open_pages: Vec<u32>,
    bytes: usize,
}

fn heap_bytes(page: &Vec<u8>) -> usize {
    if page.capacity() == 0 { 0 } else { page.capacity() + ALLOCATION_COST }
}

/// The pages of a copy may have less spare capacity, so its memory is counted anew.
impl Clone for Members {
    fn clone(&self) -> Self {
        let copy_pages = |pages: &Vec<Vec<u8>>| -> Vec<Vec<u8>> {
            pace::each(pages).map(|page| super::packed::copy(page)).collect()
        };
        let chunks: Vec<_> = self.chunks.iter().map(copy_pages).collect();
        let bytes = chunks.iter().flatten().map(|page| PAGE_COST + heap_bytes(page)).sum();

        Self { chunks, pages: self.pages, open_pages: self.open_pages.clone(), bytes }
    }
}

impl Members {
    pub(in crate::store) fn new() -> Self {
        Self { chunks: Vec::new(), pages: 0, open_pages: Vec::new(), bytes: 0 }
    }

    /// Builds an arena in which each member's ID is its index in `members`.
    pub(in crate::store) fn of(members: &[(f64, &[u8])]) -> Self {
        let (mut new, mut bytes) = (Self::new(), Vec::new());
        for members in members.chunks(PAGE as usize) {
            bytes.clear();
            for (score, name) in pace::each(members) {
                let code = Code::of(*score);
                bytes.extend_from_slice(Length::before(code.bytes().len() + name.len()).bytes());
                bytes.extend_from_slice(code.bytes());
                bytes.extend_from_slice(name);
            }
            let page = new.add_page();
            new.edit(page * PAGE, |page| *page = super::packed::copy(&bytes));
            new.open_pages.extend((members.len() < PAGE as usize).then_some(page));
        }
        new
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes + self.open_pages.capacity() * size_of::<u32>()
    }

    fn page(&self, number: u32) -> &[u8] {
        let page = (number / PAGE) as usize;
        &self.chunks[page / CHUNK][page % CHUNK]
    }

    /// The byte offset of the sorted set member with ID `number` within its arena page.
    #[inline]
    fn start(page: &[u8], number: u32) -> usize {
        (0..number % PAGE).fold(0, |at, _| string_end(page, at))
    }

    /// Score and name of a member.
    #[inline]
    pub(in crate::store) fn get(&self, number: u32) -> (f64, &[u8]) {
        let page = self.page(number);
        decode(string(page, Self::start(page, number)).0)
    }

    /// Applies `change` to the arena page that holds the sorted set member with ID `number`, and
    /// updates the memory accounting.
    fn edit(&mut self, number: u32, change: impl FnOnce(&mut Vec<u8>)) {
        let page = (number / PAGE) as usize;
        let page = &mut self.chunks[page / CHUNK][page % CHUNK];
        self.bytes -= heap_bytes(page);
        change(page);
        self.bytes += heap_bytes(page);
    }

    /// Writes the concatenation of `parts` as the member with ID `number` in its page. If the parts
    /// are empty, the ID is marked as unused.
    fn write(page: &mut Vec<u8>, number: u32, parts: [&[u8]; 2]) {
        let start = Self::start(page, number);
        let end = if start == page.len() { start } else { string_end(page, start) };
        let length = Length::before(parts[0].len() + parts[1].len());
        splice(page, start..end, &[length.bytes(), parts[0], parts[1]]);
    }

    /// Bitmask of the member IDs that are in use in the arena page to which the ID `number`
    /// belongs.
    fn used_places(&self, number: u32) -> u16 {
        let (page, mut at, mut place, mut used) = (self.page(number), 0, 0, 0);
        while at < page.len() {
            let (member, end) = string(page, at);
            used |= u16::from(!member.is_empty()) << place;
            (at, place) = (end, place + 1);
        }
        used
    }

    fn add_page(&mut self) -> u32 {
        assert!(self.pages < u32::MAX / PAGE, "fewer than 2^32 members");
        match self.chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK => chunk.push(Vec::new()),
            _ => self.chunks.push(vec![Vec::new()]),
        }
        self.bytes += PAGE_COST;
        self.pages += 1;
        self.pages - 1
    }

    /// Adds a member and returns its ID.
    pub(in crate::store) fn add(&mut self, score: f64, name: &[u8]) -> u32 {
        let page = self.open_pages.pop().unwrap_or_else(|| self.add_page());
        let used = self.used_places(page * PAGE);
        if used.count_zeros() > 1 {
            self.open_pages.push(page);
        }
        let number = page * PAGE + used.trailing_ones();
        self.set_score(number, score, name);
        number
    }

    /// Updates a member's score.
    pub(in crate::store) fn set_score(&mut self, number: u32, score: f64, name: &[u8]) {
        self.edit(number, |page| Self::write(page, number, [Code::of(score).bytes(), name]));
    }

    /// Removes a member, and shrinks its page once half of it is unused.
    pub(in crate::store) fn remove(&mut self, number: u32) {
        let used = self.used_places(number);
        if used == u16::MAX {
            self.open_pages.push(number / PAGE);
        }
        self.edit(number, |page| {
            if used.count_ones() == 1 {
                *page = Vec::new();
                return;
            }
            Self::write(page, number, [&[], &[]]);
            if page.len() < page.capacity() / 2 {
                page.shrink_to_fit();
            }
        });
    }

    /// Visits the sorted set's members in ID order, covering about `count` IDs from `cursor`.
    /// Returns the next cursor; 0 is both start and end.
    pub(in crate::store) fn scan<'a>(
        &'a self,
        cursor: u64,
        count: usize,
        visit: impl FnMut(&'a [u8], f64),
    ) -> u64 {
        let first = cursor.saturating_mul(PAGE.into());
        let ids = count.div_ceil(PAGE as usize).saturating_mul(PAGE as usize);

        self.scan_ids(first, ids, visit) / u64::from(PAGE)
    }

    /// Visits the members of exactly `count` IDs from `first`. Returns the next ID, or 0 at the end.
    pub(in crate::store) fn scan_ids<'a>(
        &'a self,
        first: u64,
        count: usize,
        mut visit: impl FnMut(&'a [u8], f64),
    ) -> u64 {
        let all = u64::from(self.pages * PAGE);
        let last = first.saturating_add(count as u64).min(all);
        if first >= last {
            return if last < all { last } else { 0 };
        }

        let ids = first as u32..last as u32;
        for page_start in (ids.start - ids.start % PAGE..ids.end).step_by(PAGE as usize) {
            let page = self.page(page_start);
            let mut id = page_start;
            let mut at = 0;

            while at < page.len() {
                pace::item();
                let (member, end) = string(page, at);
                if !member.is_empty() && ids.contains(&id) {
                    let (score, name) = decode(member);
                    visit(name, score);
                }

                id += 1;
                at = end;
            }
        }
        if last < all { last } else { 0 }
    }

    /// Frees one page. Returns `false` when nothing is left.
    pub(in crate::store) fn free_step(&mut self) -> bool {
        while let Some(chunk) = self.chunks.last_mut() {
            if let Some(page) = chunk.pop() {
                self.bytes -= heap_bytes(&page) + PAGE_COST;
                return true;
            }
            self.chunks.pop();
        }
        false
    }
}
