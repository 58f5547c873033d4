/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Gate: the hooks that sleep until the daemon has answered; the only places from which a lease can be acquired. */
#ifndef GATE_H
#define GATE_H

#include "early_opens.h"
#include "ledger.h"
#include "local.h"
#include "loops.h"
#include "places.h"
#include "pools.h"
#include "questions.h"
#include "raw_gate.h"
#include "readers.h"

static __always_inline __u32 fs_handling(const char *name)
{
	struct enf_fstype_key key = {};
	__u32 *how;

	__builtin_memcpy(&key, name, sizeof(key));
#pragma unroll
	for (int i = 0; i < ENF_FSTYPE_BYTES; i++) /* "fuse.sshfs" is type fuse: get_fs_type(), fs/filesystems.c */
		if (key.name[i] == '.' || (i && !key.name[i - 1]))
			key.name[i] = 0;
	how = bpf_map_lookup_elem(&fstypes, &key);
	return how ? *how : 0;
}

/* True for nearly every mount of a type that touches no device, and that no rule names.  fs_handling() knows the others. */
static __always_inline bool passes_at_once(const char *type)
{
	__u64 name = 0, *passing;
	__u32 slot;

	bpf_probe_read_kernel(&name, sizeof(name), type);
	name = enf_short_name(name);
	slot = enf_short_slot(name);
	passing = bpf_map_lookup_elem(&short_types, &slot);
	return name && passing && *passing == name;
}

static __always_inline void remember_gate(__u64 intent, bool no_answer)
{
	struct enf_task *t = this_task_made();

	if (!t)
		return;
	t->gate_intent = intent;
	t->gate_no_answer = no_answer;
}

static __always_inline void leave_permit(const char *fstype, __u64 intent, __u32 dev, __u32 flags)
{
	struct enf_task *t = this_task_made();

	if (!t)
		return;
	t->permit_intent = intent;
	t->permit_ns = bpf_ktime_get_boot_ns();
	t->permit_dev = dev;
	t->permit_flags = flags;
	__builtin_memcpy(t->permit_fstype, fstype, sizeof(t->permit_fstype));
}

/* The verdict about a mount(2): 0 or -errno.  Its options are in "data", or, once the kernel has parsed them, in the
 * element of "params" with the key "fc". */
static __always_inline int judge_mount(const char *dev_name, const struct path *path, const char *type, unsigned long flags, void *data, __u64 fc)
{
	char fstype[ENF_FSTYPE_BYTES] __attribute__((aligned(8))) = {};
	struct enf_ask *a;
	__u64 intent;
	__u32 how, dev;
	int error = 0, answer;
	long n;

	if (type && passes_at_once(type))
		return 0; /* a type that touches no device, and no rule names it */
	if (!enforcing())
		return 0; /* switched off by the administrator */
	if (!may_mount_devices())
		return 0; /* the kernel refuses a device to it by itself (mount_capable, fs/super.c): no lease for the asking */
	if (flags & (MS_REMOUNT | MS_BIND | MS_MOVE | MS_PROPAGATION))
		return 0; /* no new superblock: nothing new touches a disk */
	if (!type)
		return 0; /* the kernel answers EINVAL itself (do_new_mount, fs/namespace.c) */
	bpf_probe_read_kernel_str(fstype, sizeof(fstype), type);
	how = fs_handling(fstype);
	if (how == ENF_FS_PASS)
		return 0; /* the same, with a long name, or with one of a type and a subtype */
	dev = is_plain_type(fstype) ? local_by_name(dev_name) : 0;
	intent = dev && !names_device(data, fc) ? report_passed(dev, fstype, dev_name, path, flags & MS_RDONLY) : 0;
	if (intent) {
		leave_permit(fstype, intent, 0, ENF_PERMIT_PASSED);
		return 0; /* a local disk by its name; gate_sb_alloc asks if it is none */
	}
	a = new_ask(ENF_OP_SB_MOUNT);
	if (!a)
		return how ? -EBUSY : 0; /* no room to ask: the guard stands behind this hook, but not for a type without a device */
	__builtin_memcpy(a->fstype, fstype, sizeof(a->fstype));
	n = bpf_probe_read_kernel_str(a->source, sizeof(a->source), dev_name);
	a->flags = (n == sizeof(a->source) ? ENF_ASK_SOURCE_CUT : 0) | (flags & MS_RDONLY ? ENF_ASK_READ_ONLY : 0);
	if (data && bpf_probe_read_kernel_str(a->options, sizeof(a->options), data) == sizeof(a->options))
		a->flags |= ENF_ASK_OPTIONS_CUT;
	a->mount_flags = flags;
	a->arg = fc;
	if (bpf_d_path((struct path *)path, a->target, sizeof(a->target)) < 0)
		a->target[0] = 0; /* too long: its tail must not pass for the whole */
	answer = put_ask(a);
	error = errno_of(a, answer, how == ENF_FS_ASK_DENY_DEAD ? -EBUSY : 0); /* 0: the guard refuses guarded devices itself */
	if (!error && answer == ANSWERED)
		leave_permit(fstype, a->reply.intent, a->reply.dev,
			     (a->reply.flags & ENF_REPLY_CLUSTER ? ENF_PERMIT_CLUSTER : 0) |
				     (a->reply.flags & ENF_REPLY_READER ? ENF_PERMIT_READER : 0));
	else if (!error && answer == NO_ANSWER)
		leave_permit(fstype, a->intent, 0, ENF_PERMIT_NO_ANSWER);
	drop_ask();
	return bounded(error); /* 0: permitted, and the guard checks the dev_t again */
}

SEC("lsm.s/sb_mount")
int BPF_PROG(gate_sb_mount, const char *dev_name, const struct path *path, const char *type, unsigned long flags, void *data, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	return judge_mount(dev_name, path, type, flags, data, 0);
}

/* In place of gate_sb_mount where the kernel has a hook for each mount operation (enforcer/kernel/hooks.py).  The parser
 * has cut "data" into pieces by now (do_new_mount(), fs/namespace.c). */
SEC("lsm.s/mount_new")
int BPF_PROG(gate_mount_new, struct fs_context *fc, const struct path *path, int mnt_flags, unsigned long flags, void *data, int ret)
{
	if (ret)
		return ret; /* another module has refused already */
	return judge_mount(BPF_CORE_READ(fc, source), path, BPF_CORE_READ(fc, fs_type, name), flags, NULL, (__u64)fc);
}

static __always_inline bool permit_fresh(struct enf_task *t)
{
	return t->permit_ns && bpf_ktime_get_boot_ns() - t->permit_ns < 60000000000ULL;
}

static __always_inline bool take_permit(struct enf_task *t, struct enf_frame *f)
{
	bool dead = t->permit_flags & ENF_PERMIT_NO_ANSWER;
	bool same = permit_fresh(t) && !(t->permit_flags & ENF_PERMIT_PASSED) && (dead || t->permit_dev == f->dev);

#pragma unroll
	for (int i = 0; i < ENF_FSTYPE_BYTES / 8; i++)
		if (((__u64 *)t->permit_fstype)[i] != ((__u64 *)f->fstype)[i])
			same = false;
	if (same) {
		f->intent = t->permit_intent;
		f->flags |= ENF_FRAME_ASKED | (dead ? ENF_FRAME_NO_ANSWER : 0) |
			    (t->permit_flags & ENF_PERMIT_CLUSTER ? ENF_FRAME_CLUSTER : 0) |
			    (t->permit_flags & ENF_PERMIT_READER && f->flags & ENF_FRAME_READ_ONLY ? ENF_FRAME_READER : 0);
	}
	t->permit_ns = 0;
	return same;
}

/* The key in "params" of the top frame's options.  On Linux 6.12, btrfs parses them in one context, and then mounts a copy
 * of it one level deeper (btrfs_get_tree_subvol(), fs/btrfs/super.c). */
static __always_inline __u64 params_key(struct enf_task *t, struct enf_frame *f)
{
	struct enf_frame *outer;
	__u32 i = t->depth - 2;
	__u64 own = f->fc;

	if (t->depth < 2 || bpf_map_lookup_elem(&params, &own))
		return own;
	barrier_var(i);
	outer = &t->frames[i & (ENF_FRAMES - 1)];
	return outer->flags & f->flags & ENF_FRAME_OPENS_EARLY ? outer->fc : own;
}

SEC("lsm.s/sb_alloc_security")
int BPF_PROG(gate_sb_alloc, struct super_block *sb, int ret)
{
	struct enf_task *t = this_task();
	struct enf_frame *f = top_frame(t);
	struct enf_config *c;
	struct fs_context *fc;
	struct enf_ask *a;
	bool has_dev, permitted;
	int error, answer;
	__u32 how;
	long n;

	if (ret)
		return ret; /* another module has refused already */
	if (!enforcing())
		return 0; /* switched off by the administrator */
	if (!t || !f) {
		if (t && permit_fresh(t)) {
			t->permit_ns = 0;
			return 0; /* its note was skipped, but sb_mount has asked; the guard checks each dev_t */
		}
		c = the_config();
		if ((c && !c->types_asked) || judged_by_sb_mount()) {
			COUNT(passed_types);
			return 0; /* needs_no_note(); if one was skipped, the guard claims, and refuses, every device without a lease */
		}
		COUNT(notes_skipped);
		return -EAGAIN; /* perhaps a type that a rule names: this one try fails, the next will do */
	}
	has_dev = f->fs_flags & FS_REQUIRES_DEV;
	how = fs_handling(f->fstype);
	if (!has_dev && how != ENF_FS_ASK && how != ENF_FS_ASK_DENY_DEAD) {
		COUNT(passed_types);
		t->permit_ns = 0;
		f->flags |= ENF_FRAME_ASKED;
		return 0; /* a type that touches no device, and no rule names it; should it open one, the guard is strict */
	}
	permitted = take_permit(t, f);
	if (f->refused)
		return bounded(f->refused); /* the guard has refused one of its devices, and said so */
	if (permitted) {
		if (!early_usable(f))
			return -EBUSY; /* it has opened a device that is not leased; the guard could not refuse it yet */
		return 0; /* sb_mount has asked for this very mount; the guard checks each dev_t */
	}
	if (has_dev && passes_as_local(f))
		return 0; /* the daemon would permit it; the guard checks each dev_t */
	a = new_ask(ENF_OP_SB_ALLOC);
	if (!a) {
		f->flags |= ENF_FRAME_ASKED;
		return has_dev && !has_opened(f) ? 0 : -EBUSY; /* no room to ask: the guard decides, and where it cannot, refuse */
	}
	fc = (void *)f->fc;
	if (f->intent && !(f->flags & ENF_FRAME_ASKED))
		a->intent = f->intent; /* sb_mount has taken it for a local disk; it stays one intent */
	f->intent = a->intent;
	__builtin_memcpy(a->fstype, f->fstype, sizeof(a->fstype));
	n = bpf_probe_read_kernel_str(a->source, sizeof(a->source), BPF_CORE_READ(fc, source));
	a->dev = f->dev;
	a->arg = params_key(t, f);
	a->flags = (n == sizeof(a->source) ? ENF_ASK_SOURCE_CUT : 0) | (has_dev ? ENF_ASK_REQUIRES_DEV : 0) |
		   (f->flags & ENF_FRAME_READ_ONLY ? ENF_ASK_READ_ONLY : 0) | (f->flags & ENF_FRAME_OPENED ? ENF_ASK_OPENED : 0);
	hold_back_early(f, 1);
	answer = put_ask(a);
	hold_back_early(f, -1);
	error = answer == ANSWERED ? a->reply.verdict : answer == INTERRUPTED ? -EINTR : 0;
	if (answer == ANSWERED) {
		f->intent = a->reply.intent;
		f->flags |= a->reply.flags & ENF_REPLY_CLUSTER ? ENF_FRAME_CLUSTER : 0;
		f->flags |= a->reply.flags & ENF_REPLY_READER ? ENF_FRAME_READER : 0;
	}
	if (answer == NO_ANSWER) {
		f->flags |= ENF_FRAME_NO_ANSWER;
		if (!has_dev && how == ENF_FS_ASK_DENY_DEAD)
			error = -EBUSY;
		report_no_answer(a, error);
	}
	drop_ask();
	f->flags |= ENF_FRAME_ASKED;
	if (!error && !early_usable(f))
		error = -EBUSY; /* it has opened a device that is not leased; the guard could not refuse it yet */
	error = bounded(error);
	if (!error)
		return 0; /* permitted, or left to the guard, which knows each dev_t */
	f->refused = error;
	if (!has_dev || has_opened(f))
		return bounded(error); /* no device open follows that could carry the errno: the caller sees ENOMEM */
	return 0; /* noted: the guard delivers the errno at the device open, before anything is read */
}

/* Some programs open a device only to end its use.  swapoff(2) opens it to find the swap that is on it.  mdadm --stop
 * opens an array for reading, and exclusively, so that nobody can begin to use it meanwhile (Manage_stop(), Manage.c). */
static __always_inline bool ends_use(struct file *file)
{
	return syscall_class() == SWAPS_OFF ||
	       (file->f_inode->i_rdev >> 20 == MD_MAJOR && (file->f_flags & O_ACCMODE) == O_RDONLY);
}

enum { NO_USE = 1 };

/* The verdict about a program's open that claims a device: 0, NO_USE or -errno.  "counted": it is in the ledger. */
static __always_inline int judge_open(struct enf_config *c, __u32 dev, bool write, bool exclusive, bool counted)
{
	struct enf_guard *g;
	struct enf_ask *a;
	__u32 audit;
	int error, answer, silence;
	bool cluster, leased, covered;
	struct enf_task *t;

	if (!c->enforce)
		return 0; /* switched off by the administrator */
	g = bpf_map_lookup_elem(&guard, &dev);
	audit = g ? g->flags & ENF_GUARD_AUDIT : 0;
	if (g && g->state == ENF_UNGUARDED)
		return 0; /* no rule speaks of it, or the system lives on it */
	if (!counted && !audit)
		return -EBUSY; /* no room to count it: a lease might go while it is open */
	leased = g && live(g, dev) && enf_covers(g->flags, false) && !has_reader(dev);
	covered = g && leased && (g->flags & ENF_GUARD_POOL || dev >> 20 == MD_MAJOR || !is_mdadm());
	if (g && covered && (!(g->flags & ENF_GUARD_ASKS) || !write || is_self()))
		return 0; /* the lease is ours already, and mdadm also has that of the disk's array */
	silence = leased ? 0 : unanswered(g); /* the guard still keeps md out */
	a = new_ask(ENF_OP_FILE_OPEN);
	if (!a)
		return audit || covered ? 0 : -EBUSY; /* no room to ask for a guarded device */
	a->dev = dev;
	a->flags = (write ? 0 : ENF_ASK_READ_ONLY) | (exclusive ? ENF_ASK_EXCLUSIVE : 0) | (covered ? ENF_ASK_LEASED : 0);
	a->flags |= refused_before() ? ENF_ASK_REFUSED_BEFORE : 0;
	/* Task work runs after a call that has nothing to do with it.  The daemon must know that no restart follows.
	 * A thread of io_uring keeps the number of the call that has started it, for the record. */
	if (!call_registers() && a->syscall_nr != NR_IO_URING_SETUP && a->syscall_nr != NR_IO_URING_ENTER)
		a->syscall_nr = -1;
	answer = put_ask(a);
	error = errno_of(a, answer, silence);
	if (answer == ANSWERED && !error && a->reply.flags & ENF_REPLY_NO_USE) {
		error = NO_USE;
	} else if (answer == ANSWERED && !error) {
		cluster = a->reply.flags & ENF_REPLY_CLUSTER;
		t = cluster ? this_task_made() : NULL;
		if (t)
			t->heartbeat_dev = dev;
		if (!usable(dev, cluster))
			error = -EBUSY; /* the permit came too late: what it stood for has been given back since */
	}
	drop_ask();
	return error; /* 0: permitted, under a lease that the count keeps */
}

SEC("lsm.s/file_open")
int BPF_PROG(gate_file_open, struct file *file, int ret)
{
	bool write = file->f_mode & FMODE_WRITE, exclusive = file->f_flags & O_EXCL, counted;
	struct enf_config *c = the_config();
	__u32 dev;
	int error;

	if (ret)
		return ret; /* another module has refused already */
	if ((file->f_inode->i_mode & S_IFMT) != S_IFBLK || !c)
		return 0; /* not a block device (the table of one element is always there) */
	if (!write && !exclusive && (file->f_flags & O_ACCMODE) != O_ACCMODE)
		return 0; /* a plain read claims nothing */
	if (!write && is_self())
		return 0; /* the daemon's own look whether a device is still claimed */
	dev = file->f_inode->i_rdev;
	/* counted before it is judged: the daemon says CLOSING first and reads the count then, so one of both sees the
	 * other; a refused file is uncounted when it is freed */
	counted = count_file(file, dev, write ? BLK_OPEN_WRITE : 0, exclusive, ENF_USE_BY_PROGRAM | ENF_USE_UNPERMITTED);
	error = ends_use(file) ? 0 : judge_open(c, dev, write, exclusive, counted); /* the end of a use is never refused */
	if (error == NO_USE) {
		forget_file(file, dev);
		return 0; /* a reservation tool, which the daemon has recognised */
	}
	if (error && error != -ERESTARTSYS)
		remember_refusal();
	if (error)
		return bounded(error); /* argued in judge_open() */
	permit_file(file, dev, write && !ends_use(file));
	return 0; /* permitted, under a lease that the count keeps; or no lease is needed */
}

/* How many have a device open, for the daemon that looks: exact where counts of ours may be left over. */
static __always_inline void note_openers(struct file *file)
{
	__u32 dev = file->f_inode->i_rdev;
	struct block_device *bdev = device_of_file(file);
	struct enf_ledger *l = ledger_of(dev);

	if (!l)
		return;
	l->openers = BPF_CORE_READ(bdev, bd_openers.counter);
	l->looks++;
}

/* Of all that device-mapper can be told, only a table load opens lower devices (drivers/md/dm-ioctl.c). */
static __always_inline bool loads_table(struct file *file, unsigned int cmd)
{
	return (file->f_inode->i_mode & S_IFMT) == S_IFCHR && file->f_inode->i_rdev == DM_CONTROL_DEV &&
	       (cmd >> 8 & 0xff) == DM_IOCTL && (cmd & 0xff) == DM_TABLE_LOAD_CMD;
}

SEC("lsm.s/file_ioctl")
int BPF_PROG(gate_file_ioctl, struct file *file, unsigned int cmd, unsigned long arg, int ret)
{
	struct enf_task *t;
	struct enf_ask *a;
	int error = 0, answer;

	if (ret)
		return ret; /* another module has refused already */
	if (makes_reader_write(file, cmd))
		return -EROFS; /* as the filesystem should say itself */
	if (may_carry_command(file, cmd))
		return bounded(judge_command(file, cmd, arg)); /* none of the ioctls below has such a number */
	error = answer_question(file, cmd, arg);
	if (error)
		return bounded(error); /* no refusal: the daemon reads its answer from the errno */
	error = judge_loop(file, cmd, arg, true);
	if (error)
		return bounded(error); /* a rule is against loop devices there, or nobody has answered */
	error = judge_pool(file, cmd, arg);
	if (error)
		return bounded(error); /* another node has the pool, or one of its disks */
	note_loop(file, cmd, arg);
	if (cmd == BLKSSZGET && (file->f_inode->i_mode & S_IFMT) == S_IFBLK && is_self())
		note_openers(file);
	if ((file->f_inode->i_mode & S_IFMT) == S_IFBLK)
		return cmd == BLKROSET ? judge_writable(file, arg, true) : judge_partition(file, cmd, arg, true);
	if (!loads_table(file, cmd))
		return 0; /* neither a disk nor a table of device-mapper */
	t = this_task();
	if (t)
		t->carrier_arg = 0; /* of an earlier load */
	if (!enforcing())
		return 0; /* switched off by the administrator */
	if (cuts_map(arg))
		return 0; /* it leads to no sector, and must not wait for a daemon that hangs */
	if (is_self()) {
		t = this_task_made();
		if (t)
			t->carrier_arg = arg;
		return 0; /* the daemon reloads an idle volume.  If it were killed while it waits for itself, it would never end */
	}
	a = new_ask(ENF_OP_FILE_IOCTL);
	if (!a)
		return bounded(unanswered_table()); /* no room to ask: the guard judges each disk that a new map opens */
	a->cmd = cmd;
	a->arg = arg;
	answer = put_ask(a);
	error = errno_of(a, answer, answer == NO_ANSWER ? unanswered_table() : 0); /* 0: the guard judges each lower disk */
	remember_gate(a->intent, answer == NO_ANSWER);
	t = this_task();
	if (t && answer == ANSWERED && !error && a->reply.flags & ENF_REPLY_CARRIER)
		t->carrier_arg = arg;
	drop_ask();
	return bounded(error); /* 0: permitted; the guard checks each lower device */
}

SEC("lsm/file_ioctl_compat")
int BPF_PROG(gate_file_ioctl_compat, struct file *file, unsigned int cmd, unsigned long arg, int ret)
{
	struct enf_ask *a;
	int error;

	if (ret)
		return ret; /* another module has refused already */
	if (makes_reader_write(file, cmd))
		return -EROFS; /* as the filesystem should say itself */
	if (may_carry_command(file, cmd))
		return bounded(judge_compat_command(file, cmd, arg));
	error = judge_loop(file, cmd, arg, false);
	if (error)
		return bounded(error); /* a rule refuses some loop devices there, and nobody can be asked about this one */
	note_loop(file, cmd, arg);
	/* This hook cannot sleep, so it cannot ask: 32-bit programs get what is left while nobody answers. */
	if ((file->f_inode->i_mode & S_IFMT) == S_IFBLK)
		return cmd == BLKROSET ? judge_writable(file, (__u32)arg, false) : judge_partition(file, cmd, arg, false);
	if (!loads_table(file, cmd) || !enforcing())
		return 0; /* neither a disk nor a table, or switched off by the administrator */
	error = unanswered_table();
	a = error ? new_ask(ENF_OP_FILE_IOCTL) : NULL;
	if (a) {
		report_no_answer(a, error);
		drop_ask();
	}
	return bounded(error); /* 0: the guard judges each disk that a new map opens */
}

#endif
