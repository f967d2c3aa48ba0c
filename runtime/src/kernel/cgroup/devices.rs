//! Restricts which devices a container may use, with the devices controller of cgroup v1 or an eBPF program in v2.

use std::os::fd::AsFd;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, SFlag, major, minor, stat};

use super::{Device, KernelError, Paths, Result, cgroup_error, write_cgroup_file, write_values_separately};
use crate::kernel::sys::bpf::{Instruction, attach_device_program, load_device_program};
use crate::kernel::walk::file_type_of;

/// Docker's default rules for every container: mknod of any device, and read and write access to null, zero, full, random, urandom, tty,
/// console, ptmx and terminals.
const DEFAULT_RULES: [&str; 11] = [
    "c *:* m",
    "b *:* m",
    "c 1:3 rwm",
    "c 1:5 rwm",
    "c 1:7 rwm",
    "c 1:8 rwm",
    "c 1:9 rwm",
    "c 5:0 rwm",
    "c 5:1 rwm",
    "c 5:2 rwm",
    "c 136:* rwm",
];

/// One line of `devices.allow` or `devices.deny`. Later rules take precedence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) allow: bool,
    /// The device type: `b` (block) or `c` (character); `a` matches all devices, regardless of the other fields.
    pub(crate) kind: char,
    pub(crate) major: Option<u32>,
    pub(crate) minor: Option<u32>,
    pub(crate) access: String,
}

impl Rule {
    fn parse(text: &str) -> Result<Self> {
        let format_error = || KernelError::Config(format!("invalid device cgroup rule format: {text:?}"));
        let mut fields = text.split_whitespace();
        let device_type = match fields.next() {
            Some("a") => 'a',
            Some("b") => 'b',
            Some("c") => 'c',
            _ => return Err(format_error()),
        };
        let parse_number = |text: &str| match text {
            "*" => Ok(None),
            number => number.parse().map(Some).map_err(|_| format_error()),
        };
        let (major, minor) = fields.next().and_then(|field| field.split_once(':')).ok_or_else(format_error)?;
        let access = fields.next().ok_or_else(format_error)?.to_owned();
        let is_valid_access = !access.is_empty() && access.chars().all(|letter| "rwm".contains(letter));
        if !is_valid_access || fields.next().is_some() {
            return Err(format_error());
        }
        Ok(Self { allow: true, kind: device_type, major: parse_number(major)?, minor: parse_number(minor)?, access })
    }

    /// Whether this rule matches every device that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        let covers_number =
            |device_number: Option<u32>, other: Option<u32>| device_number.is_none() || device_number == other;
        self.kind == other.kind && covers_number(self.major, other.major) && covers_number(self.minor, other.minor)
    }

    /// Whether the rules have a device and an access type in common.
    fn overlaps(&self, other: &Self) -> bool {
        let numbers_intersect = |device_number: Option<u32>, other: Option<u32>| {
            device_number.is_none() || other.is_none() || device_number == other
        };
        let has_same_access = self.access.chars().any(|letter| other.access.contains(letter));
        has_same_access
            && self.kind == other.kind
            && numbers_intersect(self.major, other.major)
            && numbers_intersect(self.minor, other.minor)
    }

    fn to_cgroup_line(&self) -> String {
        let format_number = |number: Option<u32>| number.map_or_else(|| "*".to_owned(), |n| n.to_string());
        format!("{} {}:{} {}", self.kind, format_number(self.major), format_number(self.minor), self.access)
    }
}

/// The device rules that every container gets.
pub(crate) fn default_rules() -> Result<Vec<Rule>> {
    DEFAULT_RULES.into_iter().map(Rule::parse).collect()
}

fn build_device_rules(devices: &[Device], extra_rules: &[String]) -> Result<Vec<Rule>> {
    let mut rules = default_rules()?;
    for text in extra_rules {
        rules.push(Rule::parse(text)?);
    }
    for device in devices {
        let node = stat_device_node(device)?;
        rules.push(Rule {
            allow: true,
            kind: node.kind,
            major: Some(node.major),
            minor: Some(node.minor),
            access: device.permissions.clone(),
        });
    }
    Ok(rules)
}

/// A device node of the host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Node {
    /// `b` for a block device, or `c` for a character device.
    pub(crate) kind: char,
    pub(crate) major: u32,
    pub(crate) minor: u32,
    /// Permission bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Stats a device node of the host.
pub(crate) fn stat_device_node(device: &Device) -> Result<Node> {
    let status = stat(&device.source)
        .map_err(|error| KernelError::MountSource { path: device.source.clone(), source: error.into() })?;
    let device_type = match file_type_of(&status) {
        SFlag::S_IFBLK => 'b',
        SFlag::S_IFCHR => 'c',
        _ => {
            return Err(KernelError::Config(format!("{} is not a device node", device.source.display())));
        }
    };
    Ok(Node {
        kind: device_type,
        major: major(status.st_rdev) as u32,
        minor: minor(status.st_rdev) as u32,
        mode: status.st_mode & 0o7777,
        uid: status.st_uid,
        gid: status.st_gid,
    })
}

/// Allows the default devices and those given, and nothing else.
pub(super) fn restrict_to_devices(paths: &Paths, devices: &[Device], extra_rules: &[String]) -> Result<()> {
    enforce_device_rules(paths, &build_device_rules(devices, extra_rules)?)
}

/// Configures the container's cgroup so that its processes can access only the devices that `rules` allow.
pub(super) fn enforce_device_rules(paths: &Paths, rules: &[Rule]) -> Result<()> {
    if paths.version() == 1 {
        let Some(directory) = paths.controller_directory("devices") else {
            return Ok(());
        };
        let device_list = V1DeviceList::from_rules(rules)?;
        let (allow_file, deny_file) = (directory.join("devices.allow"), directory.join("devices.deny"));
        write_cgroup_file(&deny_file, "a")?;
        if device_list.allows_others {
            write_cgroup_file(&allow_file, "a")?;
        }
        let file = if device_list.allows_others { deny_file } else { allow_file };
        return write_values_separately(&file, device_list.exceptions.iter().map(|rule| rule.to_cgroup_line()));
    }
    let v2_hierarchy = paths.hierarchies.iter().find(|hierarchy| hierarchy.unified);
    let directory = v2_hierarchy.map(|h| paths.directory(h)).ok_or(KernelError::NoCgroup)?;
    let attach_program = || -> std::io::Result<()> {
        let program = load_device_program(&compile_bpf(rules))?;
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let cgroup = open(&directory, flags, Mode::empty())?;
        attach_device_program(&program, cgroup.as_fd())
    };
    attach_program().map_err(cgroup_error("restrict devices of", &directory))
}

/// The state of the v1 devices controller: a default of allow or deny, and its exceptions.
#[derive(Debug)]
struct V1DeviceList {
    allows_others: bool,
    exceptions: Vec<Rule>,
}

impl V1DeviceList {
    /// The net effect of the rules, in order. They are not written one by one: the controller removes an exception only
    /// on an exact number match, and otherwise silently does nothing.
    fn from_rules(rules: &[Rule]) -> Result<Self> {
        let mut device_list = Self { allows_others: false, exceptions: Vec::new() };
        for rule in rules {
            if rule.kind == 'a' {
                device_list = Self { allows_others: rule.allow, exceptions: Vec::new() };
            } else if rule.allow == device_list.allows_others {
                device_list.remove_exception(rule)?;
            } else {
                device_list.exceptions.push(rule.clone());
            }
        }
        Ok(device_list)
    }

    fn remove_exception(&mut self, rule: &Rule) -> Result<()> {
        for exception in self.exceptions.iter_mut().filter(|exception| exception.overlaps(rule)) {
            if !rule.covers(exception) {
                return Err(KernelError::Config(format!(
                    "cgroup v1 cannot exclude the device {:?} from {:?}: name the devices one by one",
                    rule.to_cgroup_line(),
                    exception.to_cgroup_line()
                )));
            }
            exception.access.retain(|letter| !rule.access.contains(letter));
        }
        self.exceptions.retain(|exception| !exception.access.is_empty());
        Ok(())
    }
}

// Registers of the eBPF program.
const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

// Opcodes from `linux/bpf.h`.
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const COPY: u8 = 0xbf;
const SET: u8 = 0xb7;
const JUMP_EQUAL: u8 = 0x15;
const JUMP_UNEQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

fn bpf_instruction(code: u8, destination: u8, source: u8, offset: i16, operand: i32) -> Instruction {
    Instruction { code, registers: destination | (source << 4), offset, operand }
}

/// Compiles a program that checks the rules from last to first; the first match decides. It returns 1 to allow, 0 to deny.
fn compile_bpf(rules: &[Rule]) -> Vec<Instruction> {
    let mut program = vec![
        // struct bpf_cgroup_dev_ctx: access and kind in one word, major, minor.
        bpf_instruction(LOAD_WORD, KIND, CONTEXT, 0, 0),
        bpf_instruction(COPY, ACCESS, KIND, 0, 0),
        bpf_instruction(AND, KIND, 0, 0, 0xffff),
        bpf_instruction(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        bpf_instruction(LOAD_WORD, MAJOR, CONTEXT, 4, 0),
        bpf_instruction(LOAD_WORD, MINOR, CONTEXT, 8, 0),
    ];
    for rule in rules.iter().rev() {
        let mut check_instructions = Vec::new();
        match rule.kind {
            'b' => check_instructions.push(bpf_instruction(JUMP_UNEQUAL, KIND, 0, 0, 1)),
            'c' => check_instructions.push(bpf_instruction(JUMP_UNEQUAL, KIND, 0, 0, 2)),
            _ => {}
        }
        let access_mask = [('m', 1), ('r', 2), ('w', 4)]
            .iter()
            .filter(|(letter, _)| rule.access.contains(*letter))
            .fold(0, |bits, (_, bit)| bits | bit);
        if access_mask != 7 {
            // An allow rule matches if no other access is requested; a deny rule matches if any of its access bits is.
            let (bits, skip_opcode) =
                if rule.allow { (7 & !access_mask, JUMP_UNEQUAL) } else { (access_mask, JUMP_EQUAL) };
            check_instructions.push(bpf_instruction(COPY, CONTEXT, ACCESS, 0, 0));
            check_instructions.push(bpf_instruction(AND, CONTEXT, 0, 0, bits));
            check_instructions.push(bpf_instruction(skip_opcode, CONTEXT, 0, 0, 0));
        }
        if let Some(major) = rule.major {
            check_instructions.push(bpf_instruction(JUMP_UNEQUAL, MAJOR, 0, 0, major as i32));
        }
        if let Some(minor) = rule.minor {
            check_instructions.push(bpf_instruction(JUMP_UNEQUAL, MINOR, 0, 0, minor as i32));
        }
        // Two verdict instructions follow the checks; a failed check jumps past them to the next rule.
        let check_count = check_instructions.len();
        for (index, check) in check_instructions.iter_mut().enumerate() {
            if matches!(check.code, JUMP_EQUAL | JUMP_UNEQUAL) {
                check.offset = (check_count - index - 1 + 2) as i16;
            }
        }
        program.extend(check_instructions);
        program.extend([bpf_instruction(SET, RESULT, 0, 0, rule.allow.into()), bpf_instruction(EXIT, 0, 0, 0, 0)]);
        if check_count == 0 {
            // This rule always matches, and the verifier rejects unreachable instructions.
            return program;
        }
    }
    program.extend([bpf_instruction(SET, RESULT, 0, 0, 0), bpf_instruction(EXIT, 0, 0, 0, 0)]);
    program
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;

    /// Runs the program as the kernel would.
    fn allows(rules: &[Rule], kind: i64, access: i64, major: i64, minor: i64) -> bool {
        let program = compile_bpf(rules);
        let mut registers = [0i64; 11];
        let mut at = 0;
        loop {
            let instruction = program[at];
            let (to, from) = (usize::from(instruction.registers & 15), usize::from(instruction.registers >> 4));
            let operand = i64::from(instruction.operand);
            at += 1;
            match instruction.code {
                LOAD_WORD => registers[to] = [access << 16 | kind, major, minor][instruction.offset as usize / 4],
                COPY => registers[to] = registers[from],
                SET => registers[to] = operand,
                AND => registers[to] &= operand,
                SHIFT_RIGHT => registers[to] >>= operand,
                JUMP_UNEQUAL if registers[to] != operand => at += instruction.offset as usize,
                JUMP_EQUAL if registers[to] == operand => at += instruction.offset as usize,
                JUMP_EQUAL | JUMP_UNEQUAL => {}
                EXIT => return registers[0] == 1,
                other => panic!("unknown instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn device_bpf_program_enforces_the_rules() {
        let rules = build_device_rules(&[], &["b 8:* r".to_owned()]).unwrap();
        let (block, character) = (1, 2);
        let (mknod, read, write) = (1, 2, 4);
        assert!(allows(&rules, character, read | write, 1, 3));
        assert!(allows(&rules, character, mknod, 10, 200));
        assert!(!allows(&rules, character, read, 10, 200));
        assert!(allows(&rules, character, read | write, 136, 7));
        assert!(allows(&rules, block, mknod, 7, 0));
        assert!(!allows(&rules, block, mknod | read, 7, 0));
        assert!(allows(&rules, block, read, 8, 1));
        assert!(!allows(&rules, block, write, 8, 1));
        assert!(!allows(&rules, character, read, 1, 1));
        assert!(allows(&[Rule::parse("a *:* rwm").unwrap()], block, 7, 8, 0));
    }

    #[test]
    fn last_matching_device_rule_wins() {
        let rule = |allow, text: &str| Rule { allow, ..Rule::parse(text).unwrap() };
        let rules = [rule(true, "a *:* rwm"), rule(false, "c 10:* w"), rule(true, "c 10:200 rwm")];
        let (block, character) = (1, 2);
        let (read, write) = (2, 4);
        assert!(allows(&rules, block, read | write, 8, 0));
        assert!(allows(&rules, character, read, 10, 1));
        assert!(!allows(&rules, character, write, 10, 1));
        assert!(!allows(&rules, character, read | write, 10, 1));
        assert!(allows(&rules, character, read | write, 10, 200));
        let nothing = [rule(true, "c 1:3 r"), rule(false, "a *:* rwm")];
        assert_eq!(compile_bpf(&nothing), compile_bpf(&nothing[1..]));
    }

    #[test]
    fn cgroup_v1_device_rules_override_earlier_ones_or_fail_if_v1_cannot_express_that() {
        let rule = |allow, text: &str| Rule { allow, ..Rule::parse(text).unwrap() };
        let (allow, deny) = (|text: &str| rule(true, text), |text: &str| rule(false, text));
        let resolve = |rules: &[Rule]| {
            let list = V1DeviceList::from_rules(rules).map_err(|error| error.to_string())?;
            let exceptions: Vec<String> = list.exceptions.iter().map(Rule::to_cgroup_line).collect();
            Ok::<_, String>((list.allows_others, exceptions.join(", ")))
        };
        let nothing = deny("a *:* rwm");
        let few = [nothing.clone(), allow("c 1:3 rwm"), allow("c 1:5 rw"), allow("b 1:3 r"), deny("c 1:* rm")];
        assert_eq!(resolve(&few), Ok((false, "c 1:3 w, c 1:5 w, b 1:3 r".to_owned())));
        let many = [nothing, allow("a *:* rwm"), deny("c 10:229 rwm"), deny("b 8:* w"), allow("b 8:* rwm")];
        assert_eq!(resolve(&many), Ok((true, "c 10:229 rwm".to_owned())));
        // The kernel would accept this rule but silently change nothing.
        let error = resolve(&[allow("c *:* rwm"), deny("c 1:1 rwm")]).unwrap_err();
        assert!(error.contains("\"c 1:1 rwm\" from \"c *:* rwm\""), "{error}");
        assert!(resolve(&[allow("c *:* m"), deny("c 1:1 rw"), deny("b 1:1 m")]).is_ok());
        assert_eq!(resolve(&default_rules().unwrap()).unwrap().1.split(", ").count(), DEFAULT_RULES.len());
    }

    #[test]
    fn malformed_device_rules_are_rejected() {
        assert_eq!(Rule::parse("c 1:* rw").unwrap().to_cgroup_line(), "c 1:* rw");
        for bad in ["", "x 1:1 r", "c 1 r", "c 1:1", "c 1:1 x", "c 1:1 r r", "c -1:1 r"] {
            assert!(Rule::parse(bad).is_err(), "{bad:?}");
        }
    }
}
