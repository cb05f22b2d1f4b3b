// The element-wise parts of an outer step, for float32 rows on a CPU. outer_step.py has the same in torch.

#include "../utils/include/multiply_add.h"
#include "../utils/include/rows.h"

// e = beta * e + phi - x
extern "C" void add_change(int64_t m, int64_t d, const Rows* errors, const Rows* anchors, const Rows* models, float beta, int threads) {
    for_parts(m, d, threads, [=](auto at, int64_t count) {
        float *__restrict e = at(errors), *__restrict phi = at(anchors), *__restrict x = at(models), decay = beta;
        for (int64_t i = 0; i < count; i++) e[i] = multiply_add(decay, e[i], phi[i]) - x[i];
    });
}

// A step of SGD on phi, with Nesterov's momentum if there is a velocity. Then x = phi, or x += phi if it `keeps` its numbers.
// The gradients may be x.
extern "C" void step_outer(int64_t m, int64_t d, const Rows* anchors, const Rows* gradients, const Rows* velocities, const Rows* models,
                           float lr, float momentum, int keeps, int threads) {
    for_parts(m, d, threads, [=](auto at, int64_t count) {
        float *phi = at(anchors), *x = at(models), *v = velocities->data ? at(velocities) : nullptr;
        const float *g = at(gradients), rate = -lr, decay = momentum;
        const bool adds = keeps;
#pragma omp simd
        for (int64_t i = 0; i < count; i++) {
            float direction = g[i];
            if (v) {
                v[i] = v[i] * decay + direction;
                direction = multiply_add(decay, v[i], direction);
            }
            phi[i] = multiply_add(rate, direction, phi[i]);
            x[i] = adds ? x[i] + phi[i] : phi[i];
        }
    });
}
