//! Converts a stack snapshot to function names, using the binary's unwind tables and symbol table.
//! All of a node's processes run the same static binary at a fixed address, so addresses need no
//! translation.

use std::fs::File;
use std::io;
use std::ops::Range;

use framehop::{CacheNative, ExplicitModuleSectionInfo, Module, UnwindRegsNative, UnwinderNative};
use object::read::elf::ElfFile64;
use object::{
    NativeEndian, Object, ObjectSection, ObjectSymbol, ReadCache, SymbolIndex, SymbolKind,
};

use super::{Registers, StackCopy};
use ringfort_base::{module_name, program};

/// At most this many frames of a thread are unwound. Frames further out belong to the async
/// runtime, or repeat a recursion.
const FRAMES_MAX: usize = 48;

/// For lookups by address, functions are grouped by start address into blocks of this size.
/// Grouping the symbols is faster than sorting them.
const BLOCK_BYTES: u64 = 64 * 1024;

pub(super) struct Unwinder<'a> {
    elf: ElfFile64<'a, NativeEndian, &'a ReadCache<File>>,
    unwind_tables: UnwinderNative<&'a [u8]>,
    /// For each block of addresses, the address range and symbol of each function that starts in
    /// the block.
    function_blocks: Vec<Vec<(Range<u64>, SymbolIndex)>>,
}

pub(super) fn open_binary() -> io::Result<ReadCache<File>> {
    File::open(program::executable_path()?).map(ReadCache::new)
}

impl<'a> Unwinder<'a> {
    pub(super) fn new(binary: &'a ReadCache<File>) -> io::Result<Self> {
        let elf = ElfFile64::parse(binary).map_err(io::Error::other)?;
        if elf.symbol_table().is_none() {
            return Err(io::Error::other("the binary has no symbol table"));
        }

        let section_range = |name| {
            elf.section_by_name(name)
                .map(|section| section.address()..section.address() + section.size())
        };
        let text_range = section_range(".text")
            .ok_or_else(|| io::Error::other("the binary has no code section"))?;

        let mut function_blocks = vec![Vec::new(); block_index(text_range.end) + 1];
        for symbol in elf
            .symbols()
            .filter(|symbol| symbol.kind() == SymbolKind::Text)
        {
            let start = symbol.address();
            if let Some(block) = function_blocks.get_mut(block_index(start)) {
                block.push((start..start + symbol.size(), symbol.index()));
            }
        }

        let section_data = |name| {
            elf.section_by_name(name)
                .map(|section| section.data())
                .transpose()
                .map_err(io::Error::other)
        };
        let sections = ExplicitModuleSectionInfo {
            text_svma: Some(text_range.clone()),
            eh_frame_svma: section_range(".eh_frame"),
            eh_frame: section_data(".eh_frame")?,
            eh_frame_hdr_svma: section_range(".eh_frame_hdr"),
            eh_frame_hdr: section_data(".eh_frame_hdr")?,
            ..ExplicitModuleSectionInfo::default()
        };

        // Register the binary's code as starting at address 0. After a call through a null pointer,
        // the unwinder then treats address 0 as a leaf function, and still finds the caller.
        let mut unwind_tables = UnwinderNative::new();
        unwind_tables.add_module(Module::new(String::new(), 0..text_range.end, 0, sections));

        Ok(Self {
            elf,
            unwind_tables,
            function_blocks,
        })
    }

    /// Returns the functions on a stack, innermost first.
    pub(super) fn functions(&self, stack_copy: &StackCopy) -> Vec<String> {
        let registers = stack_copy.registers;
        let u64_at = |address: u64| {
            let offset = usize::try_from(address.checked_sub(stack_copy.start_address)?).ok()?;
            stack_copy
                .memory
                .get(offset..)?
                .first_chunk()
                .copied()
                .map(u64::from_ne_bytes)
        };
        let mut read_stack = |address| u64_at(address).ok_or(());
        let mut cache: CacheNative = CacheNative::new();
        let mut frames = self.unwind_tables.iter_frames(
            registers.pc,
            native_registers(registers),
            &mut cache,
            &mut read_stack,
        );

        // An error means that the snapshot ends here or is corrupt. The frames before it are still
        // valid.
        let frames = std::iter::from_fn(|| frames.next().ok().flatten()).take(FRAMES_MAX);
        // Never print an unknown address: on a corrupt stack it may be customer data.
        frames
            .map(|frame| {
                self.function_name(frame.address_for_lookup())
                    .unwrap_or_else(|| "<unknown>".to_owned())
            })
            .collect()
    }

    fn function_name(&self, address: u64) -> Option<String> {
        // The function starts either in this address's block or in the nearest earlier block that
        // is not empty, so search those two.
        let candidates = self
            .function_blocks
            .get(..=block_index(address))?
            .iter()
            .rev()
            .filter(|block| !block.is_empty())
            .take(2);
        let (_, symbol_index) = candidates
            .flatten()
            .find(|(address_range, _)| address_range.contains(&address))?;

        let mangled_name = self.elf.symbol_by_index(*symbol_index).ok()?.name().ok()?;
        Some(module_name::to_public_names(&format!(
            "{:#}",
            rustc_demangle::demangle(mangled_name)
        )))
    }
}

fn block_index(address: u64) -> usize {
    usize::try_from(address / BLOCK_BYTES).unwrap_or(usize::MAX)
}

#[cfg(target_arch = "x86_64")]
fn native_registers(registers: Registers) -> UnwindRegsNative {
    UnwindRegsNative::new(registers.pc, registers.sp, registers.fp)
}

#[cfg(target_arch = "aarch64")]
fn native_registers(registers: Registers) -> UnwindRegsNative {
    // The C library may store pointer authentication codes in the upper bits of return addresses.
    // The whole binary lies below 4 GiB, so mask all higher bits.
    let mask = framehop::aarch64::PtrAuthMask::from_max_known_address(u32::MAX.into());
    UnwindRegsNative::new_with_ptr_auth_mask(mask, registers.lr, registers.sp, registers.fp)
}
