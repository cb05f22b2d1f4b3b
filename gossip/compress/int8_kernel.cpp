// The three steps of an average of int8 messages, for float32 rows on a CPU. rounding.py has the same in torch.
//
// A row is cut into n segments of `blocks` blocks of `size` numbers; those from column d on are zeros that are not stored.
// The worker of a row averages the segment of its number. Messages for or from the n - 1 others are in their order.

#include <cfloat>
#include <cstdint>
#include <cstring>

struct Segments {
    float* x;
    int64_t stride, rows, d, n, blocks, size;
    const int64_t* workers;
};

// Contiguous blocks of codes, and a scale for each.
struct Message {
    int8_t* codes;
    float* scales;
};

namespace {

constexpr int64_t LARGEST = 256;       // size of a block, as in rounding.py
constexpr int64_t PARALLEL = 1 << 16;  // numbers from which on threads are used

// The first column of a block, and how many of its numbers are stored.
struct Block {
    int64_t start, count;
    Block(const Segments& s, int64_t segment, int64_t block) : start((segment * s.blocks + block) * s.size) {
        count = s.d - start < 0 ? 0 : s.d - start < s.size ? s.d - start : s.size;
    }
};

// The number of a block in a message that has the segments of the others.
inline int64_t slot_block(const Segments& s, int64_t row, int64_t slot, int64_t block) {
    return (row * (s.n - 1) + slot) * s.blocks + block;
}

// Writes the codes of `count` numbers and zeros up to `size`. The returned scale is not finite if a number is not.
inline float encode(const float* __restrict x, int64_t count, int64_t size, int8_t* __restrict codes) {
    int32_t largest = 0;  // without the sign bit, floats are in the order of their bits, and NaN is the largest
    for (int64_t i = 0; i < count; i++) {
        int32_t bits;
        memcpy(&bits, x + i, 4);
        largest = (bits & INT32_MAX) > largest ? bits & INT32_MAX : largest;
    }
    float scale;
    memcpy(&scale, &largest, 4);
    scale = scale / 127 < FLT_MIN ? FLT_MIN : scale / 127;
    for (int64_t i = 0; i < count; i++) codes[i] = int32_t(__builtin_rintf(x[i] / scale));
    if (count < size) memset(codes + count, 0, size - count);
    return scale;
}

}  // namespace

// Encodes the segments of the others, which become what is sent of them.
extern "C" void round_segments(const Segments* segments, const Message* out, int threads) {
    const Segments s = *segments;
#pragma omp parallel for collapse(3) num_threads(threads) if (s.rows * s.d > PARALLEL)
    for (int64_t row = 0; row < s.rows; row++)
        for (int64_t slot = 0; slot < s.n - 1; slot++)
            for (int64_t b = 0; b < s.blocks; b++) {
                const Block block(s, slot + (slot >= s.workers[row]), b);
                const int64_t number = slot_block(s, row, slot, b);
                float* __restrict x = s.x + row * s.stride + block.start;
                int8_t* __restrict codes = out->codes + number * s.size;
                for (int64_t i = 0; i < block.count; i += 16) __builtin_prefetch(x + i + 2 * LARGEST);
                const float scale = out->scales[number] = encode(x, block.count, s.size, codes);
                for (int64_t i = 0; i < block.count; i++) x[i] = codes[i] * scale;
            }
}

// Encodes the mean of the own segment and the received ones. Writes the worker's share in the rounded mean to `shares`,
// which has whole blocks.
extern "C" void average_segment(const Segments* segments, const Message* received, const Message* out, float* shares, int threads) {
    const Segments s = *segments;
#pragma omp parallel for collapse(2) num_threads(threads) if (s.rows * s.d > PARALLEL)
    for (int64_t row = 0; row < s.rows; row++)
        for (int64_t b = 0; b < s.blocks; b++) {
            const Block block(s, s.workers[row], b);
            float sum[LARGEST], mean[LARGEST], n = s.n;
            const float* __restrict x = s.x + row * s.stride + block.start;
            for (int64_t i = 0; i < block.count; i++) sum[i] = 0;
            for (int64_t slot = 0; slot < s.n - 1; slot++) {
                const int64_t number = slot_block(s, row, slot, b);
                const int8_t* theirs = received->codes + number * s.size;
                const float scale = received->scales[number];
                for (int64_t i = 0; i < block.count; i++) sum[i] += theirs[i] * scale;
            }
            for (int64_t i = 0; i < block.count; i++) mean[i] = (x[i] + sum[i]) / n;
            int8_t* __restrict codes = out->codes + (row * s.blocks + b) * s.size;
            const float scale = out->scales[row * s.blocks + b] = encode(mean, block.count, s.size, codes);
            float* __restrict share = shares + (row * s.blocks + b) * s.size;
            for (int64_t i = 0; i < block.count; i++) share[i] = codes[i] * scale * n - sum[i];
        }
}

// Subtracts the rows from `unsent`, which may be null, with `shares` in place of the own segments. Overwrites the rows with minus
// the means of all segments.
extern "C" void join_means(const Segments* segments, const Message* own, const Message* received, const float* shares,
                           float* unsent, int64_t stride, int threads) {
    const Segments s = *segments;
#pragma omp parallel for collapse(3) num_threads(threads) if (s.rows * s.d > PARALLEL)
    for (int64_t row = 0; row < s.rows; row++)
        for (int64_t segment = 0; segment < s.n; segment++)
            for (int64_t b = 0; b < s.blocks; b++) {
                const Block block(s, segment, b);
                const int64_t worker = s.workers[row];
                const Message* message = segment == worker ? own : received;
                const int64_t number = segment == worker ? row * s.blocks + b : slot_block(s, row, segment - (segment > worker), b);
                const int8_t* __restrict codes = message->codes + number * s.size;
                const float scale = message->scales[number];
                float* __restrict x = s.x + row * s.stride + block.start;
                if (unsent) {
                    float* __restrict rest = unsent + row * stride + block.start;
                    const float* sent = segment == worker ? shares + number * s.size : x;
                    for (int64_t i = 0; i < block.count; i++) rest[i] -= sent[i];
                }
                for (int64_t i = 0; i < block.count; i++) x[i] = -(codes[i] * scale);
            }
}
