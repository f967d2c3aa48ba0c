//! Compiles seccomp rules to a classic BPF program.
//!
//! One section for each architecture the kernel may see, so that a 32-bit system call cannot bypass the filter of the
//! 64-bit ones. In a section, ranges of numbers with the same outcome are found by binary search. With a default-deny
//! profile, system calls newer than any it lists return ENOSYS, so that programs fall back to older ones; the rest gets
//! the profile's default.

use super::super::error::Result;
use super::invalid_profile_error;
use super::profile::{
    ACTION_ALLOW, ACTION_KILL_PROCESS, ACTION_LOG, ACTION_NOTIFY, Architecture, Argument, Comparison, Profile, Rule,
    errno_action,
};
use crate::kernel::sys::FilterInstruction;

/// Each line has a system call's name, and its numbers on x86_64, i386, aarch64 and arm.
const SYSCALL_TABLE: &str = include_str!("syscalls.txt");

/// The kernel's own limit (BPF_MAXINSNS).
const INSTRUCTIONS_MAX: usize = 4096;

// Opcodes from `linux/filter.h` and `linux/bpf_common.h`.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_GREATER: u16 = 0x25;
const JUMP_GREATER_OR_EQUAL: u16 = 0x35;
const RETURN: u16 = 0x06;

// Field offsets in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;

/// On x86_64, system call numbers from here on belong to the x32 ABI, which is not supported.
const X32: u32 = 0x4000_0000;

/// On 32-bit ARM, numbers from here on are the architecture's private calls, such as `set_tls`.
const ARM_PRIVATE: u32 = 0xf_0000;

type Program = Vec<FilterInstruction>;

fn bpf_instruction(opcode: u16, jump_true: u8, jump_false: u8, operand: u32) -> FilterInstruction {
    FilterInstruction { code: opcode, jump_true, jump_false, operand }
}

fn parse_syscall_line(line: &str, architecture: Architecture) -> Option<(&str, u32)> {
    let mut fields = line.split(' ');
    let name = fields.next()?;
    let column = match architecture {
        Architecture::X86_64 => 0,
        Architecture::X86 => 1,
        Architecture::Aarch64 => 2,
        Architecture::Arm => 3,
    };
    Some((name, fields.nth(column)?.parse().ok()?))
}

/// Compiles a seccomp profile to BPF for a container with these capabilities.
pub(super) fn compile_profile(profile: &Profile, capability_set: u64) -> Result<Program> {
    let rules = profile.rules_for_capabilities(capability_set)?;
    let default_action = profile.default_action()?;
    let mut bpf_program = vec![bpf_instruction(LOAD, 0, 0, ARCHITECTURE_OFFSET)];
    for architecture in profile.architectures() {
        let architecture_code = compile_architecture(profile, &rules, default_action, architecture);
        bpf_program.push(bpf_instruction(JUMP_EQUAL, 1, 0, architecture.audit_arch()));
        bpf_program.push(bpf_instruction(JUMP, 0, 0, architecture_code.len() as u32));
        bpf_program.extend(architecture_code);
    }
    bpf_program.push(bpf_instruction(RETURN, 0, 0, ACTION_KILL_PROCESS));
    if bpf_program.len() > INSTRUCTIONS_MAX {
        return Err(invalid_profile_error(format!(
            "too many rules: {} instructions, the kernel's limit is {INSTRUCTIONS_MAX}",
            bpf_program.len()
        )));
    }
    Ok(bpf_program)
}

/// Whether this instruction returns the notify action, which lets an agent decide the call.
pub(super) fn is_notify_return(instruction: &FilterInstruction) -> bool {
    instruction.code == RETURN && instruction.operand == ACTION_NOTIFY
}

/// The filter's decision for a range of system calls.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Outcome {
    /// Checked in order; the first rule whose conditions hold decides.
    rules: Vec<(Vec<Argument>, u32)>,
    otherwise: u32,
}

fn compile_architecture(profile: &Profile, rules: &[Rule], default_action: u32, architecture: Architecture) -> Program {
    let mut syscalls: Vec<(&str, u32)> =
        SYSCALL_TABLE.lines().filter_map(|line| parse_syscall_line(line, architecture)).collect();
    syscalls.sort_by_key(|(_, number)| *number);
    let names: std::collections::HashSet<&str> = profile.syscall_names().collect();
    let arm_private_calls = syscalls.split_off(syscalls.partition_point(|(_, number)| *number < ARM_PRIVATE));
    let highest_listed = syscalls.iter().rev().find(|(name, _)| names.contains(name)).map_or(0, |(_, number)| *number);

    // The first system call number of each range, and its outcome.
    let mut ranges: Vec<(u32, Outcome)> = Vec::new();
    let mut add_range = |first_syscall: u32, outcome: Outcome| {
        ranges.pop_if(|(last_start, _)| *last_start == first_syscall);
        if ranges.last().is_none_or(|(_, last_outcome)| *last_outcome != outcome) {
            ranges.push((first_syscall, outcome));
        }
    };
    let unconditional_outcome = |action: u32| Outcome { rules: Vec::new(), otherwise: action };
    add_range(0, unconditional_outcome(default_action));
    for (name, number) in syscalls.iter().filter(|(_, number)| *number <= highest_listed) {
        add_range(*number, syscall_outcome(rules, name, default_action));
        add_range(number + 1, unconditional_outcome(default_action));
    }
    let is_permissive = matches!(default_action, ACTION_ALLOW | ACTION_LOG);
    let unknown_syscall_action = if is_permissive { default_action } else { errno_action(libc::ENOSYS) };
    add_range(highest_listed + 1, unconditional_outcome(unknown_syscall_action));
    for (name, number) in arm_private_calls {
        add_range(number, syscall_outcome(rules, name, default_action));
        add_range(number + 1, unconditional_outcome(unknown_syscall_action));
    }
    if architecture == Architecture::X86_64 {
        add_range(X32, unconditional_outcome(errno_action(libc::ENOSYS)));
    }
    let mut bpf_program = vec![bpf_instruction(LOAD, 0, 0, NUMBER_OFFSET)];
    bpf_program.extend(compile_binary_search(&ranges));
    bpf_program
}

fn syscall_outcome(rules: &[Rule], name: &str, default_action: u32) -> Outcome {
    let mut conditional_rules = Vec::new();
    let mut fallback_action = default_action;
    for rule in rules.iter().filter(|rule| rule.name == name) {
        if rule.conditions.is_empty() {
            fallback_action = rule.action;
        } else {
            conditional_rules.push((rule.conditions.clone(), rule.action));
        }
    }
    // If every conditional seccomp rule for this system call has the same action as the fallback, drop those rules. Checking the arguments
    // could not change the result.
    if conditional_rules.iter().all(|(_, action)| *action == fallback_action) {
        conditional_rules.clear();
    }
    Outcome { rules: conditional_rules, otherwise: fallback_action }
}

/// Emits a binary search for the range of the system call number, which is already loaded.
fn compile_binary_search(ranges: &[(u32, Outcome)]) -> Program {
    match ranges {
        [] => Vec::new(),
        [(_, outcome)] => compile_outcome(outcome),
        _ => {
            let (left, right) = ranges.split_at(ranges.len() / 2);
            let pivot = right.first().map_or(0, |(start, _)| *start);
            let (left, right) = (compile_binary_search(left), compile_binary_search(right));
            // A conditional jump reaches at most 255 instructions; an unconditional jump has no such limit.
            let mut bpf_program = match u8::try_from(left.len()) {
                Ok(length) => vec![bpf_instruction(JUMP_GREATER_OR_EQUAL, length, 0, pivot)],
                Err(_) => vec![
                    bpf_instruction(JUMP_GREATER_OR_EQUAL, 0, 1, pivot),
                    bpf_instruction(JUMP, 0, 0, left.len() as u32),
                ],
            };
            bpf_program.extend(left);
            bpf_program.extend(right);
            bpf_program
        }
    }
}

fn compile_outcome(outcome: &Outcome) -> Program {
    let mut bpf_program = Vec::new();
    for (conditions, action) in &outcome.rules {
        bpf_program.extend(compile_rule(conditions, *action));
    }
    bpf_program.push(bpf_instruction(RETURN, 0, 0, outcome.otherwise));
    bpf_program
}

/// Emits BPF code that returns the action if all conditions hold, and falls through otherwise.
fn compile_rule(conditions: &[Argument], action: u32) -> Program {
    let mut bpf_program = vec![bpf_instruction(RETURN, 0, 0, action)];
    for condition in conditions.iter().rev() {
        // The instructions after this condition are skipped when it does not hold.
        let mut condition_code = compile_condition(condition, bpf_program.len());
        condition_code.append(&mut bpf_program);
        bpf_program = condition_code;
    }
    bpf_program
}

/// Emits BPF code that falls through if the condition holds, and otherwise skips `skip_len` more instructions.
fn compile_condition(condition: &Argument, skip_len: usize) -> Program {
    let offset = ARGUMENTS_OFFSET + 8 * u32::from(condition.index);
    // Little-endian: the low half comes first.
    let (load_low, load_high) = (bpf_instruction(LOAD, 0, 0, offset), bpf_instruction(LOAD, 0, 0, offset + 4));
    let (value, skip_len) = (condition.value, skip_len as u8);
    let (value_low, value_high) = (value as u32, (value >> 32) as u32);
    let compare_greater = |jump_opcode: u16, expected: bool| {
        // Compare the high 32 bits first. The comparison is true if they are greater and false if they are less. If they are equal, the low
        // 32 bits decide.
        let (when_true, when_false) = if expected { (0, skip_len) } else { (skip_len, 0) };
        let true_jump_offset = |distance: u8| distance + when_true;
        let false_jump_offset = |distance: u8| distance + when_false;
        vec![
            load_high,
            bpf_instruction(JUMP_GREATER, true_jump_offset(3), 0, value_high),
            bpf_instruction(JUMP_EQUAL, 0, false_jump_offset(2), value_high),
            load_low,
            bpf_instruction(jump_opcode, true_jump_offset(0), false_jump_offset(0), value_low),
        ]
    };
    match condition.op {
        Comparison::Equal => {
            vec![
                load_high,
                bpf_instruction(JUMP_EQUAL, 0, 2 + skip_len, value_high),
                load_low,
                bpf_instruction(JUMP_EQUAL, 0, skip_len, value_low),
            ]
        }
        Comparison::Unequal => vec![
            load_high,
            bpf_instruction(JUMP_EQUAL, 0, 2, value_high),
            load_low,
            bpf_instruction(JUMP_EQUAL, skip_len, 0, value_low),
        ],
        Comparison::MaskedEqual => {
            let expected = condition.value_two;
            vec![
                load_high,
                bpf_instruction(AND, 0, 0, value_high),
                bpf_instruction(JUMP_EQUAL, 0, 3 + skip_len, (expected >> 32) as u32),
                load_low,
                bpf_instruction(AND, 0, 0, value_low),
                bpf_instruction(JUMP_EQUAL, 0, skip_len, expected as u32),
            ]
        }
        Comparison::Greater => compare_greater(JUMP_GREATER, true),
        Comparison::GreaterOrEqual => compare_greater(JUMP_GREATER_OR_EQUAL, true),
        Comparison::LessOrEqual => compare_greater(JUMP_GREATER, false),
        Comparison::Less => compare_greater(JUMP_GREATER_OR_EQUAL, false),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::super::profile::parse;
    use super::*;
    use proptest::prelude::*;

    /// Runs a program as the kernel would.
    fn run(program: &[FilterInstruction], architecture: u32, number: u32, arguments: [u64; 6]) -> u32 {
        let load = |offset: u32| match offset {
            NUMBER_OFFSET => number,
            ARCHITECTURE_OFFSET => architecture,
            offset => {
                let at = offset - ARGUMENTS_OFFSET;
                let value = arguments[(at / 8) as usize];
                (value >> (8 * (at % 8))) as u32
            }
        };
        let (mut at, mut accumulator) = (0usize, 0u32);
        loop {
            let op = program[at];
            at += 1;
            let holds = match op.code {
                LOAD => {
                    accumulator = load(op.operand);
                    continue;
                }
                AND => {
                    accumulator &= op.operand;
                    continue;
                }
                JUMP => {
                    at += op.operand as usize;
                    continue;
                }
                RETURN => return op.operand,
                JUMP_EQUAL => accumulator == op.operand,
                JUMP_GREATER => accumulator > op.operand,
                JUMP_GREATER_OR_EQUAL => accumulator >= op.operand,
                other => panic!("unknown instruction {other:#x}"),
            };
            at += usize::from(if holds { op.jump_true } else { op.jump_false });
        }
    }

    fn number(architecture: Architecture, name: &str) -> u32 {
        let mut lines = SYSCALL_TABLE.lines().filter_map(|line| parse_syscall_line(line, architecture));
        lines.find(|(syscall, _)| *syscall == name).unwrap().1
    }

    fn outcome_of(text: &str, set: u64, architecture: Architecture, name: &str, first: u64) -> u32 {
        let program = compile_profile(&parse(text).unwrap(), set).unwrap();
        let arguments = [first, 0, 0, 0, 0, 0];
        run(&program, architecture.audit_arch(), number(architecture, name), arguments)
    }

    const DEFAULT_SET: u64 = 0xa804_25fb;
    const WITH_ADMIN: u64 = DEFAULT_SET | 1 << 21;
    const NEW_USER_NAMESPACE: u64 = 0x1000_0000;

    fn of_default(set: u64, name: &str, first: u64) -> u32 {
        outcome_of(super::super::DEFAULT_PROFILE, set, Architecture::X86_64, name, first)
    }

    /// The kernel translates each instruction at each start and exec.
    #[test]
    fn default_seccomp_filter_compiles_to_under_500_instructions() {
        let length = compile_profile(&parse(super::super::DEFAULT_PROFILE).unwrap(), DEFAULT_SET).unwrap().len();
        assert!(length < 500, "{length} instructions");
    }

    #[test]
    fn default_seccomp_profile_allows_and_denies_like_docker() {
        let denied = errno_action(libc::EPERM);
        for (name, first, expected) in [
            ("read", 0, ACTION_ALLOW),
            ("execve", 0, ACTION_ALLOW),
            ("chroot", 0, ACTION_ALLOW),
            ("mount", 0, denied),
            ("unshare", 0, denied),
            ("keyctl", 0, denied),
            ("bpf", 0, denied),
            ("io_uring_setup", 0, denied),
            ("userfaultfd", 0, denied),
            ("clone3", 0, errno_action(libc::ENOSYS)),
            ("clone", 17, ACTION_ALLOW),
            ("clone", NEW_USER_NAMESPACE | 17, denied),
            ("socket", 2, ACTION_ALLOW),
            ("socket", 38, denied),
            ("socket", 39, ACTION_ALLOW),
            ("socket", 40, denied),
            ("socket", 41, ACTION_ALLOW),
            ("socket", 1 << 32 | 38, denied),
            ("socket", 1 << 32 | 40, denied),
            ("statmount", 0, ACTION_ALLOW),
            ("uretprobe", 0, ACTION_ALLOW),
            ("lsm_set_self_attr", 0, denied),
            ("personality", 0, ACTION_ALLOW),
            ("personality", 0xffff_ffff, ACTION_ALLOW),
            ("personality", 0x0040_0000, denied),
            ("ptrace", 0, ACTION_ALLOW),
        ] {
            assert_eq!(of_default(DEFAULT_SET, name, first), expected, "{name}({first:#x})");
        }
        for (name, first) in [("mount", 0), ("clone3", 0), ("clone", NEW_USER_NAMESPACE), ("unshare", 0)] {
            assert_eq!(of_default(WITH_ADMIN, name, first), ACTION_ALLOW, "{name}");
        }
    }

    #[test]
    fn seccomp_filter_is_not_bypassed_through_other_syscall_abis() {
        let denied = errno_action(libc::EPERM);
        let of_32_bit = |name| outcome_of(super::super::DEFAULT_PROFILE, DEFAULT_SET, Architecture::X86, name, 0);
        assert_eq!(of_32_bit("mount"), denied);
        assert_eq!(of_32_bit("read"), ACTION_ALLOW);
        assert_eq!(of_32_bit("socketcall"), ACTION_ALLOW);
        let program = compile_profile(&parse(super::super::DEFAULT_PROFILE).unwrap(), DEFAULT_SET).unwrap();
        let native = Architecture::X86_64.audit_arch();
        for call in [X32, X32 | 165, u32::MAX] {
            assert_eq!(run(&program, native, call, [0; 6]), errno_action(libc::ENOSYS));
        }
        assert_eq!(run(&program, 0x1234, 0, [0; 6]), ACTION_KILL_PROCESS);
        // System calls newer than the profile return `ENOSYS`; gaps in the table are denied.
        assert_eq!(run(&program, native, 700, [0; 6]), errno_action(libc::ENOSYS));
        assert_eq!(run(&program, native, 400, [0; 6]), denied);
    }

    #[test]
    fn seccomp_filters_32_bit_arm_syscalls_like_native_syscalls() {
        let allow = r#"{"names": ["read", "set_tls"], "action": "SCMP_ACT_ALLOW"}"#;
        let profile = parse(&format!(r#"{{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [{allow}]}}"#)).unwrap();
        let program = compile_architecture(
            &profile,
            &profile.rules_for_capabilities(0).unwrap(),
            errno_action(libc::EPERM),
            Architecture::Arm,
        );
        let action_of = |number| run(&program, Architecture::Arm.audit_arch(), number, [0; 6]);
        assert_eq!([action_of(3), action_of(ARM_PRIVATE + 5)], [ACTION_ALLOW; 2]);
        assert_eq!([action_of(2), action_of(ARM_PRIVATE + 2)], [errno_action(libc::EPERM); 2]);
        assert_eq!(action_of(700), errno_action(libc::ENOSYS));
    }

    #[test]
    fn seccomp_denylist_profile_allows_unlisted_syscalls() {
        let profile =
            r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"name": "getcwd", "action": "SCMP_ACT_ERRNO"}]}"#;
        let action_of = |name| outcome_of(profile, 0, Architecture::X86_64, name, 0);
        assert_eq!(
            [action_of("getcwd"), action_of("statx"), action_of("read")],
            [errno_action(libc::EPERM), ACTION_ALLOW, ACTION_ALLOW]
        );
    }

    #[test]
    fn invalid_seccomp_profiles_are_rejected_with_a_reason() {
        let fails = |text: &str| match parse(text).and_then(|profile| compile_profile(&profile, 0)) {
            Ok(_) => panic!("accepted: {text}"),
            Err(error) => error.to_string(),
        };
        assert!(fails("{}").contains("defaultAction"));
        assert!(fails(r#"{"defaultAction": "SCMP_ACT_FLY"}"#).contains("SCMP_ACT_FLY"));
        let argument = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["read"],
            "action": "SCMP_ACT_ERRNO", "args": [{"index": 6, "value": 0, "op": "SCMP_CMP_EQ"}]}]}"#;
        assert!(fails(argument).contains("argument index 6"));
    }

    #[test]
    fn seccomp_conditions_on_same_argument_are_alternatives() {
        let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"name": "kill",
            "action": "SCMP_ACT_ERRNO", "errnoRet": 5, "args": [
                {"index": 0, "value": 3, "op": "SCMP_CMP_EQ"},
                {"index": 0, "value": 5, "op": "SCMP_CMP_EQ"}]}]}"#;
        let action_of = |first| outcome_of(profile, 0, Architecture::X86_64, "kill", first);
        assert_eq!([action_of(3), action_of(4), action_of(5)], [errno_action(5), ACTION_ALLOW, errno_action(5)]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]
        #[test]
        fn seccomp_argument_comparisons_use_all_64_bits(
            op in 0..7usize,
            value: u64,
            second: u64,
            argument: u64,
            near in prop::option::of(-1i64..=1),
            narrow: bool,
        ) {
            use Comparison::*;
            let op = [Unequal, Less, LessOrEqual, Equal, GreaterOrEqual, Greater, MaskedEqual][op];
            let value = if narrow { value & 0xffff } else { value };
            let second = second & value;
            // Random numbers are seldom near each other.
            let argument = near.map_or(argument, |by| value.wrapping_add_signed(by));
            let holds = match op {
                Unequal => argument != value,
                Less => argument < value,
                LessOrEqual => argument <= value,
                Equal => argument == value,
                GreaterOrEqual => argument >= value,
                Greater => argument > value,
                MaskedEqual => argument & value == second,
            };
            let condition = Argument { index: 2, value, value_two: second, op };
            let also = Argument { index: 0, value: 9, value_two: 0, op: Equal };
            let outcome = Outcome { rules: vec![(vec![condition, also], 1)], otherwise: 2 };
            let program = compile_outcome(&outcome);
            let result = |first| run(&program, 0, 0, [first, 0, argument, 0, 0, 0]);
            prop_assert_eq!(result(9), if holds { 1 } else { 2 });
            prop_assert_eq!(result(8), 2);
        }
    }
}
