/* Packet handling for TUN devices with offloads enabled, so that this program does the work of a network card.
 *
 * With TCP segmentation offload, the kernel passes a stream's segments as one burst of up to 64 KiB, and it accepts
 * several consecutive segments in one write. This avoids most of the per-packet work. With one 1,500-byte packet at
 * a time, emulating four machines at 200 Mbit/s would take a whole core.
 *
 * After a burst is read, its segments are queued, lost or dropped individually. Segments that stay together form a
 * "unit", which is itself a valid burst and can be written to a TUN device.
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

typedef struct virtio_net_hdr vnet_header;

typedef struct {
    vnet_header vnet_hdr; /* precedes the packet in reads and writes on the device */
    unsigned char data[BURST_BYTES]; /* IP header, TCP header, payload */
    /* Total bytes, header bytes, payload bytes per segment (0 if the packet is not segmented), number of segments. */
    int size, header_bytes, mss, segments;
} burst;

#define NO_LINK (-1)
typedef struct {
    int from, to; /* hosts */
    int shared_up, shared_down; /* the shared links that are still ahead, or NO_LINK */
} itinerary;

typedef struct unit {
    struct unit *next;
    int64_t at; /* when its last segment reaches the next link or, once queued on the last one, leaves it */
    uint64_t sequence; /* breaks ties between equal times in order of creation */
    itinerary trip;
    int alloc_bytes;
    int size, header_bytes, mss, segments; /* as in burst */
    vnet_header vnet_hdr;
    unsigned char data[];
} unit;

static int tcp_offset(const unsigned char *data) { return (data[0] & 15) * 4; }

/* Read one burst. Return 0 if nothing is available. A packet that is too short returns 1 with its size set to 0. */
static int burst_read(burst *b, int fd) {
    ssize_t nread = read(fd, b, sizeof b->vnet_hdr + BURST_BYTES);
    if (nread <= (ssize_t)sizeof b->vnet_hdr + 20) return nread > 0 ? (b->size = 0, 1) : 0;
    b->size = b->header_bytes = nread - sizeof b->vnet_hdr;
    b->mss = 0;
    b->segments = 1;
    if ((b->vnet_hdr.gso_type & ~VIRTIO_NET_HDR_GSO_ECN) == VIRTIO_NET_HDR_GSO_TCPV4 && b->vnet_hdr.gso_size) {
        int tcp = tcp_offset(b->data);
        int header_bytes = tcp + (tcp + 20 < b->size ? (b->data[tcp + 12] >> 4) * 4 : BURST_BYTES);
        if (header_bytes >= b->size) return 1;
        b->header_bytes = header_bytes;
        b->mss = b->vnet_hdr.gso_size;
        b->segments = (b->size - header_bytes + b->mss - 1) / b->mss;
    }
    return 1;
}

/* Return the index of the destination host in 10.77.NETWORK.0/24, or -1 if the packet is addressed elsewhere. */
static int burst_destination(const burst *b, int network) {
    const unsigned char *to = b->data + 16;
    return b->size && b->data[0] >> 4 == 4 && to[0] == 10 && to[1] == 77 && to[2] == network ? to[3] - 1 : -1;
}

/* Return the size of segment `i` on the wire, including headers. */
static int wire_size(int size, int header_bytes, int mss, int i) {
    int rest = size - header_bytes - i * mss;
    return header_bytes + (mss && rest > mss ? mss : rest);
}
static int segment_size(const burst *b, int i) { return wire_size(b->size, b->header_bytes, b->mss, i); }
static int unit_segment_size(const unit *u, int i) { return wire_size(u->size, u->header_bytes, u->mss, i); }

/* Return the number of payload bytes before segment `i`, which may be one past the last segment. */
static int payload_before(int size, int header_bytes, int mss, int i) {
    int payload_bytes = size - header_bytes;
    return i * mss < payload_bytes ? i * mss : payload_bytes;
}

static int unit_alloc_bytes(const burst *b, int first, int count) {
    int from = payload_before(b->size, b->header_bytes, b->mss, first);
    return offsetof(unit, data) + b->header_bytes +
           payload_before(b->size, b->header_bytes, b->mss, first + count) - from;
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
static unsigned fold_checksum(uint32_t sum) {
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    return sum;
}

/* Update the length, checksums and offload header to match the unit's contents. */
static void update_headers(unit *u) {
    unsigned char *ip = u->data;
    int tcp = tcp_offset(ip);
    put16(ip + 2, u->size);
    put16(ip + 10, 0);
    put16(ip + 10, ~fold_checksum(sum16(ip, tcp)) & 0xffff);
    /* With checksum offload, the TCP checksum field holds only the pseudo-header sum. A card would add the rest. */
    put16(ip + tcp + 16, fold_checksum(sum16(ip + 12, 8) + TCP + (u->size - tcp)));
    int single_segment = u->segments == 1;
    u->vnet_hdr.gso_type = single_segment ? VIRTIO_NET_HDR_GSO_NONE : VIRTIO_NET_HDR_GSO_TCPV4;
    u->vnet_hdr.gso_size = single_segment ? 0 : u->mss;
    u->vnet_hdr.hdr_len = single_segment ? 0 : u->header_bytes;
}

/* Fill `u` with `count` segments of a burst, starting at segment `first`. */
static void unit_fill(unit *u, const burst *b, int first, int count) {
    int from = payload_before(b->size, b->header_bytes, b->mss, first);
    int to = payload_before(b->size, b->header_bytes, b->mss, first + count);
    u->vnet_hdr = b->vnet_hdr;
    u->header_bytes = b->header_bytes;
    u->mss = b->mss;
    u->segments = count;
    u->size = b->header_bytes + to - from;
    memcpy(u->data, b->data, b->header_bytes);
    memcpy(u->data + b->header_bytes, b->data + b->header_bytes + from, to - from);
    if (!b->mss) return;
    unsigned char *tcp = u->data + tcp_offset(u->data);
    uint32_t seq = get32(tcp + 4) + from;
    put16(tcp + 4, seq >> 16);
    put16(tcp + 6, seq & 0xffff);
    put16(u->data + 4, (u->data[4] << 8 | u->data[5]) + first);
    if (first) tcp[13] &= ~CWR;
    if (first + count < b->segments) tcp[13] &= ~FIN_PSH;
    update_headers(u);
}

/* Copy a unit into a burst, so that another link can split it again. */
static void burst_from_unit(burst *b, const unit *u) {
    b->vnet_hdr = u->vnet_hdr;
    b->size = u->size;
    b->header_bytes = u->header_bytes;
    b->mss = u->mss;
    b->segments = u->segments;
    memcpy(b->data, u->data, u->size);
}

/* Keep only the first `count` segments. */
static void unit_truncate(unit *u, int count) {
    if (count == u->segments) return;
    u->size = u->header_bytes + payload_before(u->size, u->header_bytes, u->mss, count);
    u->segments = count;
    u->data[tcp_offset(u->data) + 13] &= ~FIN_PSH;
    update_headers(u);
}

static ssize_t unit_write(const unit *u, int fd) { return write(fd, &u->vnet_hdr, sizeof u->vnet_hdr + u->size); }

/* ---------------------------------- min-heap of units in flight, ordered by arrival time */
#define MAX_UNITS (1 << 17)
static unit *heap[MAX_UNITS];
static int heap_size;

static int is_earlier(const unit *a, const unit *b) {
    return a->at != b->at ? a->at < b->at : a->sequence < b->sequence;
}

static void heap_push(unit *p) {
    int i = heap_size++;
    while (i && is_earlier(p, heap[(i - 1) / 2])) {
        heap[i] = heap[(i - 1) / 2];
        i = (i - 1) / 2;
    }
    heap[i] = p;
}

static unit *heap_pop(void) {
    unit *top = heap[0], *last = heap[--heap_size];
    int i = 0;
    for (;;) {
        int child = 2 * i + 1;
        if (child >= heap_size) break;
        if (child + 1 < heap_size && is_earlier(heap[child + 1], heap[child])) child++;
        if (!is_earlier(heap[child], last)) break;
        heap[i] = heap[child];
        i = child;
    }
    heap[i] = last;
    return top;
}
