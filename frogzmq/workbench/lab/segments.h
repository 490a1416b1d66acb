/* Packets as TUN devices hand them over and take them: with what a network card would do left to us.
 *
 * The kernel gives a TCP stream's segments as one burst of up to 64 KiB (segmentation offload, as to any card) and
 * takes several consecutive ones at once. Both save it, and us, most of the work for each packet: 1,500 bytes at a
 * time, four machines at 200 Mbit/s take a core for the links alone. A burst is read, its segments are queued,
 * lost and dropped one by one, and those that stay together become a unit, which is a valid burst again.
 */
#include <linux/virtio_net.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define BURST_BYTES (65536 + 64)
#define TCP 6
#define FIN_PSH 0x09
#define CWR 0x80

typedef struct virtio_net_hdr offload;

typedef struct {
    offload work;                      /* stands in front of the packet on the device */
    unsigned char data[BURST_BYTES];   /* IP header, TCP header, payload */
    int size, header, piece, segments; /* bytes in all, of headers, of payload for each segment; how many */
} burst;

typedef struct unit {
    struct unit *next;
    int64_t at;     /* when its last segment reaches the downlink, or leaves it */
    uint64_t order; /* equal times keep the order of arrival */
    int from, to, room;
    int size, header, piece, segments; /* as in burst */
    offload work;
    unsigned char data[];
} unit;

static int tcp_at(const unsigned char *data) { return (data[0] & 15) * 4; }

/* Read one burst; 0 where there is none, or none that makes sense. */
static int burst_read(burst *b, int fd) {
    ssize_t got = read(fd, b, sizeof b->work + BURST_BYTES);
    if (got <= (ssize_t)sizeof b->work + 20) return got > 0 ? (b->size = 0, 1) : 0;
    b->size = b->header = got - sizeof b->work;
    b->piece = 0;
    b->segments = 1;
    if ((b->work.gso_type & ~VIRTIO_NET_HDR_GSO_ECN) == VIRTIO_NET_HDR_GSO_TCPV4 && b->work.gso_size) {
        int tcp = tcp_at(b->data), header = tcp + (tcp + 20 < b->size ? (b->data[tcp + 12] >> 4) * 4 : BURST_BYTES);
        if (header >= b->size) return 1;
        b->header = header;
        b->piece = b->work.gso_size;
        b->segments = (b->size - header + b->piece - 1) / b->piece;
    }
    return 1;
}

/* Which host of 10.77.NETWORK.0/24 it is for; -1: none. */
static int burst_to(const burst *b, int network) {
    const unsigned char *to = b->data + 16;
    return b->size && b->data[0] >> 4 == 4 && to[0] == 10 && to[1] == 77 && to[2] == network ? to[3] - 1 : -1;
}

/* Bytes of segment ``i`` on the wire. */
static int size_of(int size, int header, int piece, int i) {
    int rest = size - header - i * piece;
    return header + (piece && rest > piece ? piece : rest);
}
static int segment_size(const burst *b, int i) { return size_of(b->size, b->header, b->piece, i); }
static int unit_segment_size(const unit *u, int i) { return size_of(u->size, u->header, u->piece, i); }

/* Bytes of payload before segment ``i``, which may be one behind the last. */
static int payload_before(int size, int header, int piece, int i) {
    int all = size - header;
    return i * piece < all ? i * piece : all;
}

static int unit_room(const burst *b, int first, int count) {
    int from = payload_before(b->size, b->header, b->piece, first);
    return offsetof(unit, data) + b->header + payload_before(b->size, b->header, b->piece, first + count) - from;
}

static void put16(unsigned char *at, unsigned value) {
    at[0] = value >> 8;
    at[1] = value;
}
static uint32_t get32(const unsigned char *at) {
    return (uint32_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3];
}
static uint32_t sum16(const unsigned char *at, int size) {
    uint32_t sum = 0;
    for (int i = 0; i < size; i += 2) sum += at[i] << 8 | at[i + 1];
    return sum;
}
static unsigned fold(uint32_t sum) {
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    return sum;
}

/* Make the headers say what the unit holds now. */
static void settle(unit *u) {
    unsigned char *ip = u->data;
    int tcp = tcp_at(ip);
    put16(ip + 2, u->size);
    put16(ip + 10, 0);
    put16(ip + 10, ~fold(sum16(ip, tcp)) & 0xffff);
    /* Of the TCP checksum only the pseudo header's part stands there; whoever sends it on a wire does the rest. */
    put16(ip + tcp + 16, fold(sum16(ip + 12, 8) + TCP + (u->size - tcp)));
    int one = u->segments == 1;
    u->work.gso_type = one ? VIRTIO_NET_HDR_GSO_NONE : VIRTIO_NET_HDR_GSO_TCPV4;
    u->work.gso_size = one ? 0 : u->piece;
    u->work.hdr_len = one ? 0 : u->header;
}

/* Make ``u`` segments ``first`` .. ``first + count - 1`` of a burst. */
static void unit_fill(unit *u, const burst *b, int first, int count) {
    int from = payload_before(b->size, b->header, b->piece, first);
    int to = payload_before(b->size, b->header, b->piece, first + count);
    u->work = b->work;
    u->header = b->header;
    u->piece = b->piece;
    u->segments = count;
    u->size = b->header + to - from;
    memcpy(u->data, b->data, b->header);
    memcpy(u->data + b->header, b->data + b->header + from, to - from);
    if (!b->piece) return;
    unsigned char *tcp = u->data + tcp_at(u->data);
    uint32_t seq = get32(tcp + 4) + from;
    put16(tcp + 4, seq >> 16);
    put16(tcp + 6, seq & 0xffff);
    put16(u->data + 4, (u->data[4] << 8 | u->data[5]) + first);
    if (first) tcp[13] &= ~CWR;
    if (first + count < b->segments) tcp[13] &= ~FIN_PSH;
    settle(u);
}

/* Keep the first ``count`` segments only. */
static void unit_keep(unit *u, int count) {
    if (count == u->segments) return;
    u->size = u->header + payload_before(u->size, u->header, u->piece, count);
    u->segments = count;
    u->data[tcp_at(u->data) + 13] &= ~FIN_PSH;
    settle(u);
}

static ssize_t unit_write(const unit *u, int fd) { return write(fd, &u->work, sizeof u->work + u->size); }

/* ------------------------------------------------- units on their way, earliest first */
#define MAX_UNITS (1 << 17)
static unit *heap[MAX_UNITS];
static int heap_size;

static int before(const unit *a, const unit *b) {
    return a->at != b->at ? a->at < b->at : a->order < b->order;
}

static void push(unit *p) {
    int i = heap_size++;
    while (i && before(p, heap[(i - 1) / 2])) {
        heap[i] = heap[(i - 1) / 2];
        i = (i - 1) / 2;
    }
    heap[i] = p;
}

static unit *pop(void) {
    unit *top = heap[0], *last = heap[--heap_size];
    int i = 0;
    for (;;) {
        int child = 2 * i + 1;
        if (child >= heap_size) break;
        if (child + 1 < heap_size && before(heap[child + 1], heap[child])) child++;
        if (!before(heap[child], last)) break;
        heap[i] = heap[child];
        i = child;
    }
    heap[i] = last;
    return top;
}
