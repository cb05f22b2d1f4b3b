// Rows of float32, as `gossip.utils.native.Rows` passes them, and a parallel loop over their parts.
#pragma once

#include <cstdint>

struct Rows {
    float* data;  // may be null where the rows are optional
    int64_t stride;
};

// Calls `task(at, count)` for consecutive parts of the rows, where `at(rows)` is the address of the part.
template <int64_t PART = 1 << 15, class Task>
static void for_parts(int64_t m, int64_t d, int threads, Task task) {
    const int64_t parts = (d + PART - 1) / PART;
#pragma omp parallel for num_threads(threads) if (m * d > 1 << 16)
    for (int64_t part = 0; part < m * parts; part++) {
        const int64_t row = part / parts, start = part % parts * PART;
        task([=](const Rows* rows) { return rows->data + row * rows->stride + start; }, d - start < PART ? d - start : PART);
    }
}
