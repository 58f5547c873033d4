/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The disks that a raw command reaches through a file.  They are found in the kernel's own tree of devices, so no table of
 * character devices can be out of date, and no daemon is needed.  SCSI, NVMe and device-mapper are modules, whose types
 * are unknown when the programs are loaded.  So only the types of the driver core and the block layer are used. */
#ifndef RAW_DISKS_H
#define RAW_DISKS_H

#include "changing.h"
#include "readers.h"

#define MOST_DEVICES (1 << 23) /* steps along one list; bpf_loop() makes no more */
#define MOST_LAYERS 16	       /* of maps */
#define IS_READ_ONLY (1L << 32) /* beside the number of a disk */

#define OUTER(inner_, type_, field_) ((type_ *)((void *)(inner_) - bpf_core_field_offset(type_, field_)))

/* The first eight bytes of a name, with zeroes behind its end. */
static __always_inline __u64 word_of(const char *name)
{
	__u64 word[2] = {};

	bpf_probe_read_kernel_str(word, sizeof(word[0]) + 1, name);
	return word[0];
}

static __always_inline __u64 class_of(struct device *device)
{
	return word_of(BPF_CORE_READ(device, class, name));
}

#define CLASS_BLOCK WORD('b', 'l', 'o', 'c', 'k', 0, 0, 0)
#define CLASS_BSG WORD('b', 's', 'g', 0, 0, 0, 0, 0)
#define CLASS_CONTROLLER WORD('n', 'v', 'm', 'e', 0, 0, 0, 0)
#define CLASS_GENERIC WORD('n', 'v', 'm', 'e', '-', 'g', 'e', 'n')

/* The device of a character file, if its driver has tied the two together (cdev_device_add(), fs/char_dev.c); or NULL. */
static __always_inline struct device *device_of_node(struct inode *inode)
{
	struct device *device = OUTER(BPF_CORE_READ(inode, i_cdev, kobj.parent), struct device, kobj);

	return BPF_CORE_READ(device, devt) == BPF_CORE_READ(inode, i_rdev) ? device : NULL;
}

/* Reads a number in a name, and the character that follows it.  Moves "at" behind both. */
static __always_inline char read_number(const char **at, unsigned long *number)
{
	char digits[12] = {}, next = 0;
	long n;

	bpf_probe_read_kernel_str(digits, sizeof(digits), *at);
	n = bpf_strtoul(digits, sizeof(digits), 10, number);
	bpf_probe_read_kernel(&next, 1, *at + n);
	*at += n + 1;
	return n > 0 ? next : '?';
}

/* The numbers that follow so many letters in a device's name.  A namespace is nvme<subsystem>n<instance>, and its character
 * device, ng, ends with the same instance (nvme_alloc_ns(), drivers/nvme/host/core.c).  For a path or a partition, the
 * instance is 0 here.  Not static, as note_change(). */
__noinline long numbers_in_name(__u64 device, __u32 letters)
{
	const char *at = BPF_CORE_READ((struct device *)device, kobj.name) + letters;
	unsigned long subsystem = 0, instance = 0;

	if (read_number(&at, &subsystem) != 'n' || read_number(&at, &instance))
		instance = 0;
	return subsystem << 32 | (__u32)instance;
}

#define SUBSYSTEM(numbers_) ((__u32)((__u64)(numbers_) >> 32))
#define INSTANCE(numbers_) ((__u32)(numbers_))

struct device_walk {
	struct klist *list;
	struct list_head *at; /* NULL: before the first */
	struct device *found;
	__u32 subsystem;
	__u32 instance; /* 0: any */
	__u32 after;	/* only higher device numbers count */
	__u32 lowest;	/* the number of "found" */
};

/* Goes to the next node; false at the end.  The list is not locked, so after a node that has left it, the walk begins anew. */
static __always_inline bool walk_on(struct device_walk *walk)
{
	struct list_head *head = (void *)walk->list + bpf_core_field_offset(struct klist, k_list);
	struct list_head *at = walk->at ?: head;
	struct klist_node *node;

	at = BPF_CORE_READ(at, next);
	if (at == head)
		return false;
	node = OUTER(at, struct klist_node, n_node);
	walk->at = ((__u64)BPF_CORE_READ(node, n_klist) & ~1ULL) == (__u64)walk->list ? at : NULL;
	return true;
}

/* The device at which the walk stands.  "offset": of the list's node in struct device_private. */
static __always_inline struct device *walked(const struct device_walk *walk, __u32 offset)
{
	struct device_private *about = (void *)OUTER(walk->at, struct klist_node, n_node) - offset;

	return BPF_CORE_READ(about, device);
}

static long find_child_disk(__u32 index, struct device_walk *walk)
{
	struct device *child;

	if (!walk_on(walk))
		return 1;
	child = walked(walk, bpf_core_field_offset(struct device_private, knode_parent));
	if (class_of(child) != CLASS_BLOCK || !BPF_CORE_READ(child, p, knode_class.n_klist))
		return 0; /* no disk, or one that is just coming or going */
	walk->found = child;
	return 1;
}

/* One disk directly below a device, or NULL. */
static __always_inline struct device *child_disk(struct device *parent, struct device_walk *walk)
{
	struct device_private *about = BPF_CORE_READ(parent, p);

	if (!about)
		return NULL;
	walk->list = (void *)about + bpf_core_field_offset(struct device_private, klist_children);
	bpf_loop(MOST_DEVICES, find_child_disk, walk, 0);
	return walk->found;
}

static long find_namespace(__u32 index, struct device_walk *walk)
{
	struct device *disk;
	long numbers;
	__u32 dev;

	if (!walk_on(walk))
		return 1;
	disk = walked(walk, bpf_core_field_offset(struct device_private, knode_class));
	dev = BPF_CORE_READ(disk, devt);
	if (dev <= walk->after || (walk->lowest && dev >= walk->lowest))
		return 0;
	if ((__u32)word_of(BPF_CORE_READ(disk, kobj.name)) != CLASS_CONTROLLER)
		return 0; /* its name does not begin with "nvme" */
	numbers = numbers_in_name((__u64)disk, sizeof("nvme") - 1);
	if (INSTANCE(numbers) && SUBSYSTEM(numbers) == walk->subsystem && (!walk->instance || INSTANCE(numbers) == walk->instance)) {
		walk->found = disk;
		walk->lowest = dev;
	}
	return 0;
}

/* The next namespace in the subsystem of "disk", which may be a hidden path.  All block devices are in one list. */
static __always_inline struct device *next_namespace(struct device *disk, struct device_walk *walk)
{
	if ((__u32)word_of(BPF_CORE_READ(disk, kobj.name)) != CLASS_CONTROLLER)
		return NULL; /* no disk, or none that takes the commands of NVMe */
	walk->subsystem = SUBSYSTEM(numbers_in_name((__u64)disk, sizeof("nvme") - 1));
	walk->list = (void *)((__u64)BPF_CORE_READ(disk, p, knode_class.n_klist) & ~1ULL);
	walk->at = NULL;
	walk->found = NULL;
	if (walk->list) /* else it has just gone */
		bpf_loop(MOST_DEVICES, find_namespace, walk, 0);
	return walk->found;
}

static __always_inline struct device *device_of_disk(struct gendisk *disk)
{
	return (void *)BPF_CORE_READ(disk, part0) + bpf_core_field_offset(struct block_device, bd_device);
}

/* The whole disk that gets the commands of a block device.  A partition or a map passes them on with their sector numbers
 * as they are (dm_blk_ioctl(), drivers/md/dm.c).  A multipath map stands for its LUN, because its paths come and go.
 * "to_path": go on to one of those all the same. */
static __always_inline struct device *disk_below(struct block_device *bdev, bool to_path)
{
	struct gendisk *disk = BPF_CORE_READ(bdev, bd_disk);
	struct list_head *lower, *oldest;
	struct bd_holder_disk *link;

	for (int i = 0; i < MOST_LAYERS && bpf_core_field_exists(disk->slave_bdevs); i++) {
		if ((word_of(BPF_CORE_READ(disk, part0, bd_device.kobj.name)) & 0xffffff) != WORD('d', 'm', '-', 0, 0, 0, 0, 0))
			break;
		lower = (void *)disk + bpf_core_field_offset(struct gendisk, slave_bdevs);
		oldest = BPF_CORE_READ(lower, prev); /* the others belong to a table that is not live yet */
		if (oldest == lower || (!to_path && BPF_CORE_READ(disk, queue, mq_ops)))
			break;
		link = OUTER(oldest, struct bd_holder_disk, list);
		bdev = OUTER(OUTER(BPF_CORE_READ(link, holder_dir, parent), struct device, kobj), struct block_device, bd_device);
		disk = BPF_CORE_READ(bdev, bd_disk);
	}
	return device_of_disk(disk);
}

static __always_inline void *pointer_at(void *base, int place)
{
	void *found = NULL;

	bpf_probe_read_kernel(&found, sizeof(found), (void **)base + place);
	return found;
}

/* The disk of a file of /dev/sg*, or NULL.  The way leads by sg_fd.parentdp and sg_device.device (drivers/scsi/sg.c) to
 * scsi_device.request_queue.  These have had their places since Linux 3.17, and the queue proves them by pointing back. */
static __always_inline struct device *disk_of_sg(struct file *file)
{
	void *scsi_device = pointer_at(pointer_at(BPF_CORE_READ(file, private_data), 2), 0);
	struct request_queue *queue = pointer_at(scsi_device, 1);
	struct gendisk *disk = BPF_CORE_READ(queue, disk);

	return disk && BPF_CORE_READ(queue, queuedata) == scsi_device ? device_of_disk(disk) : NULL;
}

/* The disk of a character device of bsg or NVMe that comes next, or NULL. */
static __always_inline struct device *disk_of_node(struct inode *inode, __u32 reach, struct device_walk *walk)
{
	struct device *device = device_of_node(inode);
	__u64 class = class_of(device);

	if (class != CLASS_BSG && class != CLASS_GENERIC && class != CLASS_CONTROLLER)
		return NULL; /* another driver, which may use the same number for an ioctl of its own */
	if (class == CLASS_GENERIC && reach == ENF_OWN_DISK)
		walk->instance = INSTANCE(numbers_in_name((__u64)device, sizeof("ng") - 1));
	device = child_disk(class == CLASS_CONTROLLER ? device : BPF_CORE_READ(device, parent), walk);
	return class == CLASS_BSG ? device : next_namespace(device, walk);
}

/* Of the disks that a command may change, the number of the lowest above "after", perhaps with IS_READ_ONLY; 0 if there is
 * none.  Only the daemon knows the id of a namespace, so a command that names one may change each.  Not static, as
 * note_change(). */
__noinline long next_disk(__u64 address, __u32 reach, __u32 after)
{
	struct file *file = (void *)address;
	struct inode *inode = BPF_CORE_READ(file, f_inode);
	struct device_walk walk = { .after = after };
	struct device *disk;
	__u32 dev;

	if ((BPF_CORE_READ(inode, i_mode) & S_IFMT) == S_IFBLK) {
		disk = disk_below(device_of_file(file), reach != ENF_OWN_DISK);
		disk = reach == ENF_OWN_DISK ? disk : next_namespace(disk, &walk);
	} else if (BPF_CORE_READ(inode, i_rdev) >> 20 == SCSI_GENERIC_MAJOR) {
		disk = disk_of_sg(file);
	} else {
		disk = disk_of_node(inode, reach, &walk);
	}
	dev = BPF_CORE_READ(disk, devt);
	if (dev <= after || dev >> 20 == SCSI_CDROM_MAJOR)
		return 0; /* the same numbers mean other commands to a CD drive */
	return is_read_only(OUTER(disk, struct block_device, bd_device)) ? dev | IS_READ_ONLY : dev;
}

#endif
