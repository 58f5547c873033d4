/* SPDX-License-Identifier: GPL-2.0-or-later */
/* What kernel programs and user space both speak: enforcer/kernel/abi.py mirrors every struct here, and a test
 * holds each offset against the BTF of the object.  Natural alignment, explicit padding, no packed structs. */
#ifndef ENFORCER_H
#define ENFORCER_H

#define ENF_ABI 14

#define ENF_PATH_BYTES 1024 /* a longer source or target is flagged, not guessed: PATH_MAX would cost 8 KiB a task */
#define ENF_FSTYPE_BYTES 32 /* longest name in /proc/filesystems is under 16 */
#define ENF_SHORT_TYPES 1024 /* places for names that are looked up by one word; two names seldom share a place */
#define ENF_COMM_BYTES 16   /* TASK_COMM_LEN, include/linux/sched.h */
#define ENF_FRAMES 4        /* vfs_get_tree nests: btrfs subvolume, automount inside the path walk */
#define ENF_OPENS 4         /* block device opens nest: a driver's open that opens its lower device */
#define ENF_EARLY 16        /* members of one filesystem that are opened before its ask */
#define ENF_PARAMS 8        /* options of one mount that name devices; btrfs may list members */
#define ENF_TOUCHING 16     /* devices through which a local disk can be written */
#define ENF_SOURCE_BYTES 128 /* a longer path of a local disk is asked about */
#define ENF_SELVES 4        /* enforcerd, keeper, revoker, upcall anchor */
#define ENF_REOPEN_MS 1000  /* for so long after its close, an open by ZFS is the same use */
#define ENF_UNLOCK_S 86400  /* the protection is never off for longer */

enum enf_op { /* which gate asks */
	ENF_OP_SB_MOUNT = 1,
	ENF_OP_SB_ALLOC = 2,
	ENF_OP_FILE_OPEN = 3, /* or, with ENF_ASK_COMMAND, what counts as an open for writing */
	ENF_OP_FILE_IOCTL = 4,
	ENF_OP_PARTITION = 5, /* BLKPG; dev: the disk */
	ENF_OP_LOOP = 6,      /* a loop device gets a file; dev: the device that the file is */
	ENF_OP_UMOUNT = 7,    /* arg: id of the mount in mountinfo; the answer refuses nothing */
	ENF_OP_WRITABLE = 8,  /* BLKROSET; dev: a reader's device; arg: it or its disk, which is to become writable */
	ENF_OP_POOL = 9,      /* an ioctl hands disks to md or ZFS; dev: the disk for md, 0 for ZFS */
};

enum enf_state { /* of one dev_t in the guard table */
	ENF_UNKNOWN = 0, /* born, or changed its identity, and not yet classified */
	ENF_FREE = 1,    /* guarded, no lease of ours: a gate must ask */
	ENF_LIVE = 2,    /* guarded, our lease is live until its deadline */
	ENF_CLOSING = 3, /* guarded, being given back: nothing new may start */
	ENF_ELSEWHERE = 4, /* guarded, known to be held by another node */
	ENF_UNGUARDED = 5, /* no rule speaks of it, or the system lives on it */
};

enum enf_guard_flag {
	ENF_GUARD_AUDIT = 1,    /* report what would have been refused, refuse nothing */
	ENF_GUARD_DEADLINE = 2, /* LIVE only while the node's deadline has not passed */
	ENF_GUARD_CLUSTER = 4,  /* LIVE only for whom the daemon names: a cluster filesystem, LVM, a guest that moves */
	ENF_GUARD_MAP = 8,      /* a map of device-mapper: its table can change while it is open */
	ENF_GUARD_LOOP = 16,    /* a rule is against some loop device on it: a gate must ask */
	ENF_GUARD_LOOP_REFUSE = 32, /* and does not only watch: without an answer it is refused */
	ENF_GUARD_BESIDE = 64,  /* a rule may let a reader in beside the node that holds it */
	ENF_GUARD_READER = 128, /* stands in no entry: the table "readers" has the device */
	ENF_GUARD_WAIVER = 256, /* the deadline does not count while the device is ENF_GUARD_WRITTEN */
	ENF_GUARD_WRITTEN = 512, /* a writable use goes on; stands in the entry only for a use that nobody has counted */
	ENF_GUARD_POOL = 1024,  /* md and ZFS may open it: this node has the lease of its pool, or it needs none */
	ENF_GUARD_LOCAL = 2048, /* UNGUARDED, and no rule needs to see its mounts; never inherited */
	ENF_GUARD_UNSTARTED = 4096, /* UNGUARDED as an md array that did not run; it may lie on guarded disks by now */
	ENF_GUARD_ASKS = 8192, /* LIVE, but a program's open for writing asks all the same: a cluster manager has a say, or a map above is outdated */
};

enum enf_fs_handling { /* value of the fstypes table */
	ENF_FS_PASS = 1,          /* can touch no device of concern: no upcall */
	ENF_FS_ASK = 2,           /* a rule names it */
	ENF_FS_ASK_DENY_DEAD = 3, /* a rule names it, and without an answer it is refused */
};

enum enf_ask_flag {
	ENF_ASK_SOURCE_CUT = 1, /* the source string did not fit */
	ENF_ASK_READ_ONLY = 2,
	ENF_ASK_REQUIRES_DEV = 4,
	ENF_ASK_EXCLUSIVE = 8, /* open with O_EXCL */
	ENF_ASK_OPTIONS_CUT = 32, /* so did not the options */
	ENF_ASK_OPENED = 16,   /* the type opened devices before it could ask (btrfs before 7.x) */
	ENF_ASK_REFUSED_BEFORE = 64, /* open, pool: the gate has refused an open of this thread before */
	ENF_ASK_DENIED = 128, /* set afterwards: a security module has kept the caller from asking */
	ENF_ASK_LEASED = 256, /* open: it asks only because of ENF_GUARD_ASKS or ENF_ASK_IF_NAMED */
	ENF_ASK_COMMAND = 512, /* open: a file's first raw command that changes this disk; cmd: its opcode */
	ENF_ASK_IF_NAMED = 1024, /* and only if it names this namespace; arg: its dword 10, and in the lower half its nsid */
};

enum enf_event_kind {
	ENF_EV_GUARD_REFUSED = 1, /* the guard said no without, or against, an ask */
	ENF_EV_GUARD_WOULD = 2,   /* the same for a device in audit mode */
	ENF_EV_USE_BEGIN = 3, /* a file inside the kernel now has it open */
	ENF_EV_USE_END = 4, /* the last counted open of a dev_t ended, or a writer of an unguarded one */
	ENF_EV_DEVICE_ADDED = 5,
	ENF_EV_DEVICE_CHANGED = 6, /* a loop device is about to get another backing file */
	ENF_EV_MOUNT_DONE = 7,     /* vfs_get_tree returned; error holds its return value */
	ENF_EV_SB_GONE = 8,
	ENF_EV_UMOUNT = 9,
	ENF_EV_NO_ANSWER = 10, /* a gate asked and nobody answered: the fail-mode decided */
	ENF_EV_ALARM = 11,     /* something that must not happen did; mode holds enum enf_alarm */
	ENF_EV_NO_DEVICE = 12, /* the source of a mount is not there; struct enf_missing */
	ENF_EV_PROTECTED = 13, /* somebody was kept from harming the gate; mode holds enum enf_part_kind */
	ENF_EV_UNLOCKED = 14,  /* the protection is off for "mode" seconds */
	ENF_EV_PASSED = 15,    /* the mount of a local disk was not asked about; struct enf_passed; mode: it is read-only */
};

enum enf_part_kind { /* what is protected, and what its id is */
	ENF_PART_TABLE = 1,     /* id of the map */
	ENF_PART_LINK = 2,      /* id of the link */
	ENF_PART_PINS = 3,      /* inode of a directory on "dev" */
	ENF_PART_MOUNT = 4,     /* id of the mount that is never used again; or dev and mnt_id of a bpffs */
	ENF_PART_PROCESSES = 5, /* 0: all in the table selves */
	ENF_PART_TRACING = 6,   /* 0: kernel.ftrace_enabled */
};

enum enf_alarm {
	ENF_ALARM_TASKS_FULL = 1,
	ENF_ALARM_UNLEASED_SUPERBLOCK = 3,
	ENF_ALARM_USES_FULL = 4,
	ENF_ALARM_REFUSED_BUT_MOUNTED = 5,
};

enum enf_event_flag {
	ENF_EVENT_FAIL_MODE = 1, /* the intent's ask had no answer */
	ENF_EVENT_IN_MOUNT = 2,
	ENF_EVENT_WRITE = 4,
	ENF_EVENT_HOLDER = 8,
	ENF_EVENT_JOINED = 16, /* the mount found a superblock that was live already */
	ENF_EVENT_DENIED = 32, /* no answer, because of ENF_ASK_DENIED */
	ENF_EVENT_POOL = 64,   /* md or ZFS wanted a device that lacks ENF_GUARD_POOL */
	ENF_EVENT_PASSED = 128, /* the mount stayed as ENF_EV_PASSED has told it: nobody was asked, and nothing refused */
	ENF_EVENT_COMMAND = 256, /* a raw command that could not ask */
};

struct enf_reply { /* value of the extended attribute that answers an ask */
	__u64 nonce;
	__u64 intent; /* the intent that the answer belongs to: a restarted syscall joins its first ask */
	__s32 verdict; /* 0 or -errno */
	__u32 dev; /* sb_mount: what its source is; partition: the disk, if the permit needs its lease; else 0 */
	__u32 flags; /* enum enf_reply_flag */
	__u32 pad;
};

enum enf_reply_flag {
	ENF_REPLY_CARRIER = 1, /* table load: its opens of lower devices need no lease and are no use */
	ENF_REPLY_CLUSTER = 2, /* permitted also where the guard has ENF_GUARD_CLUSTER */
	ENF_REPLY_NO_USE = 4,  /* open: it only carries commands to the storage, so it needs no lease and is not counted; or it names another namespace */
	ENF_REPLY_READER = 8,  /* mount: permitted on the devices in the table "readers" */
};

struct enf_ask {
	__u64 nonce;
	__u64 intent;
	__u64 asked_ns; /* boot clock */
	__u64 start_ns; /* start of the task, boot clock: tells a reused TID apart */
	__u64 cgroup_id;
	__u64 arg; /* ioctl: user pointer; sb_alloc_security, mount_new: key of its element in params */
	__u64 mount_flags;
	__u32 op;
	__u32 tid;
	__u32 tgid;
	__u32 uid;
	__u32 dev; /* 0: not known to the gate */
	__u32 cmd; /* ioctl */
	__s32 syscall_nr;
	__u32 mount_ns;
	__u32 flags;
	__u32 pad;
	char comm[ENF_COMM_BYTES];
	char fstype[ENF_FSTYPE_BYTES];
	char source[ENF_PATH_BYTES];
	char target[ENF_PATH_BYTES];
	char options[ENF_PATH_BYTES]; /* mount(2): its data */
	struct enf_reply reply;
};

struct enf_param {
	char key[16];
	char value[240];
};

struct enf_params { /* the options that decide its devices, collected while a filesystem context is configured */
	__u32 used; /* more than ENF_PARAMS: something did not fit */
	__u32 pad;
	struct enf_param slots[ENF_PARAMS];
};

struct enf_event {
	__u64 at_ns;
	__u64 intent;
	__u64 start_ns;
	__u64 cgroup_id;
	__u64 object; /* struct file * or struct super_block *, as a key only */
	__u32 kind;
	__u32 tid;
	__u32 tgid;
	__u32 uid;
	__u32 dev;
	__u32 mode;
	__s32 error;
	__u32 state;
	__u32 flags;
	__s32 syscall_nr;
	__u32 mount_ns;
	__u32 pad;
	char comm[ENF_COMM_BYTES];
	char fstype[ENF_FSTYPE_BYTES];
};

struct enf_missing {
	struct enf_event event;
	char source[ENF_PATH_BYTES];
};

struct enf_passed {
	struct enf_event event;
	__u64 exe_ino;
	__u64 exe_bytes;
	char source[ENF_SOURCE_BYTES];
	char target[512];
	char exe[256];
	char cgroup[512]; /* its names, the innermost first, each with its end; an empty one follows */
};

struct enf_changes { /* written by the kernel only */
	__u32 count;    /* grows whenever the content of the device may begin or cease to change */
	__s32 programs; /* that have it open for writing */
};

struct enf_local { /* written by user space; the kernel removes it when it has proved wrong */
	__u32 single;  /* the device holds a filesystem that names no other device */
	__u32 changes; /* the sum of the counts of "touching" before it was read; with another sum, this says nothing */
	__u32 touching[ENF_TOUCHING]; /* the device, those below it, and partitions that overlap it; then 0 */
};

struct enf_guard { /* written by user space, except that the kernel forgets or copies it at birth of a device */
	__u32 state;
	__u32 flags;
	__s32 error; /* -errno for a refusal */
	__u32 generation;
	/* Token of the live lease, also in a FREE entry: a use may go on then, but no new one may begin. */
	__u64 token;
	__u64 resource; /* user space's own number of the resource, for people */
};

/* The keeper reads it too, and may be older or newer than the programs: size and places stay as they are in ABI 8, where
 * "opened" also took the place of "unpermitted", as the upper half of one number. */
struct enf_ledger { /* written by the kernel only */
	__s64 uses;     /* files open, or about to be, for writing or with a holder */
	__s64 inflight; /* opens inside the kernel that the guard let pass and that have not returned yet */
	__u32 opened;   /* all that ever were counted */
	__s32 unpermitted; /* of uses: files that wait for a verdict, or were refused */
	__u32 openers;  /* of the block device, our own look among them, when enforcerd looked last */
	__u32 looks;    /* how often it has */
};

struct enf_reader { /* written by user space; the kernel removes it when the mount is a reader no more */
	__u64 token; /* of the lease under which it has read everything; 0 if it must never become writable */
	__u32 disk;  /* the whole disk of a partition, whose read-only flag counts for it too; or 0 */
	__u32 pad;
};

struct enf_close { /* the last time that a program, or ZFS, has closed a device */
	__u64 at_ns; /* boot clock */
	__u32 tgid;  /* of the program that had opened it; 0 for ZFS */
	__u32 pad;
};

enum enf_use_flag {
	ENF_USE_BY_PROGRAM = 1,  /* opened by a system call; otherwise by the kernel itself */
	ENF_USE_UNPERMITTED = 2, /* its open waits for its verdict, or was refused */
	ENF_USE_WRITER = 4,      /* it is counted in the table "writers" */
	ENF_USE_EARLY = 8,       /* btrfs has claimed it for a mount, perhaps before that has asked */
	ENF_USE_HELD_BACK = 16,  /* that mount asks, and the file is counted as unpermitted meanwhile */
	ENF_USE_COMMANDS = 32,   /* the file has sent a raw command that changes the disk */
	ENF_USE_OWN_DISK = 64,   /* and that disk gets all its reads and writes, until its close */
};

struct enf_use {
	__u32 dev;
	__u32 mode; /* blk_mode_t */
	__u64 since_ns;
	__u32 tgid;
	__u32 has_holder;
	__u32 flags; /* enum enf_use_flag */
	__u32 pad;
};

struct enf_writers { /* of one device; written by the kernel only */
	__s64 files;      /* open for writing, with a permit; those of mounts are not among them */
	__u64 mount_file; /* struct file * by which a mount has claimed it, or 0 */
	__u64 super;      /* struct super_block * of that mount, once it has succeeded */
	__u64 bdev;       /* struct block_device *, since the daemon has looked for older uses */
	__u64 holder;     /* its bd_holder at the last look */
	__u32 mounter;    /* TID */
	__u32 member_before; /* the device that the same mount has claimed before this one, or 0 */
	__u32 first_member;  /* the one that it has claimed first */
	__u32 last_member;   /* in the element of that first one: the one that it has claimed last */
};

struct enf_handover { /* a count of the gate before this one */
	__u64 file; /* key in uses; 0 if it is about opens in flight */
	__s64 n;    /* is added to the count: 1 or -1 for a file */
	struct enf_use use;
};

struct enf_part { /* key of the table parts */
	__u32 kind;
	__u32 dev;
	__u64 id;
};

struct enf_super {
	__u32 dev;
	__u32 flags;
	__u64 since_ns;
	char fstype[ENF_FSTYPE_BYTES];
};

struct enf_self {
	__u64 start_ticks; /* start on the boot clock in USER_HZ, as /proc/PID/stat shows it */
	__u32 tgid;
	__u32 pad;
};

struct enf_config {
	__u32 abi;
	__u32 anchor_pid;
	__u64 anchor_ino;
	__u32 anchor_dev;
	__u32 strict;        /* always 0; the pinned element of an older version has it here */
	__u32 unknown_allow; /* what an unclassified device gets while nobody answers */
	__u32 enforce;       /* 0: everything passes, nothing is asked, all is counted (start, detach) */
	__u32 types_asked;   /* some type without a device is asked for */
	__u32 umounts_asked; /* a rule is about umounts; 0 in the pinned element of an older version */
};

struct enf_deadline { /* written by the keeper only */
	__u64 deadline_ns; /* boot clock; 0: no session, nothing with ENF_GUARD_DEADLINE is live */
	__u64 renewed_ns;
};

struct enf_stats {
	__u64 next_intent;
	__u64 asks;
	__u64 no_answer;
	__u64 events_lost;
	__u64 guard_refused;
	__u64 alarms;
	__u64 notes_skipped; /* superblocks refused because their note was skipped, and a rule is about such types */
	__u64 passed_types; /* superblocks of types that pass without an upcall */
};

struct enf_frame { /* one vfs_get_tree of one task */
	__u64 fc;
	__u64 intent;
	__u32 dev; /* from lookup_bdev */
	__u32 fs_flags;
	__u32 flags;
	__s32 refused; /* -errno to be delivered at the device open */
	char fstype[ENF_FSTYPE_BYTES];
	__u32 early[ENF_EARLY]; /* devices that were claimed before the ask */
	__u32 early_used;
	__u32 pad;
	__u64 last_member; /* the device that it has claimed last; the table "writers" leads to the others */
};

enum enf_frame_flag {
	ENF_FRAME_ASKED = 1,
	ENF_FRAME_OPENED = 2, /* a device was opened before the ask */
	ENF_FRAME_NO_ANSWER = 4,
	ENF_FRAME_READ_ONLY = 8,
	ENF_FRAME_OPENS_EARLY = 16, /* a type that may open its members before it can ask */
	ENF_FRAME_CLUSTER = 32, /* permitted as the mount of a cluster filesystem */
	ENF_FRAME_READER = 64,  /* permitted as a reader */
	ENF_FRAME_PASSED = 128, /* of a local disk, without a question */
};

enum enf_permit_flag {
	ENF_PERMIT_PASSED = 16, /* no permit yet: its source has the name of a local disk */
	ENF_PERMIT_READER = 8,  /* of a reader */
	ENF_PERMIT_CLUSTER = 4, /* of a cluster filesystem */
	ENF_PERMIT_NO_ANSWER = 1, /* sb_mount asked and nobody answered: the guard decides */
};

enum enf_claim {
	ENF_CLAIM_ANY = 1,
	ENF_CLAIM_ZFS = 2,
	ENF_CLAIM_WRITE = 3, /* without a holder */
};

struct enf_open { /* one open of a block device inside the kernel, of one task */
	__u32 claim; /* enum enf_claim, or 0 */
	__u32 dev; /* counted in flight for this dev_t, or 0 */
};

struct enf_task {
	__u64 start_ns;
	__u64 call; /* the system call in which the marks below were set */
	__u32 depth;
	__u32 open_depth;
	struct enf_frame frames[ENF_FRAMES];
	struct enf_open opens[ENF_OPENS];
	__u64 permit_intent; /* left by sb_mount for the sb_alloc_security of the same mount(2) */
	__u64 permit_ns;
	__u32 permit_dev;
	__u32 permit_flags;
	char permit_fstype[ENF_FSTYPE_BYTES];
	__u64 carrier_arg; /* user pointer of the table load that was answered with ENF_REPLY_CARRIER */
	__u64 gate_intent; /* last gate of this task, so that the guard's refusal joins its record */
	__s32 late_refusal;
	__u32 gate_no_answer;
	__u32 heartbeat_dev; /* o2cb: this task was let open it for writing only to hand it to the heartbeat; or 0 */
	__u32 pad;
};

#endif
