// Several weighted sums of float32 rows in one pass over their memory. sums.py has the same in torch.

#include "../utils/include/multiply_add.h"
#include "../utils/include/rows.h"

struct Sum {
    Rows out, a, b;
    float alpha, beta;
};

// out = alpha * a + beta * b, for one sum after the other, on parts that stay in the cache. `out` may be `a` or `b`.
extern "C" void compute_sums(int64_t m, int64_t d, const Sum* sums, int length, int threads) {
    for_parts<2048>(m, d, threads, [=](auto at, int64_t count) {
        for (const Sum* sum = sums; sum < sums + length; sum++) {
            float* out = at(&sum->out);
            const float *a = at(&sum->a), *b = at(&sum->b), alpha = sum->alpha, beta = sum->beta;
#pragma omp simd
            for (int64_t i = 0; i < count; i++) out[i] = multiply_add(beta, b[i], alpha * a[i]);
        }
    });
}
