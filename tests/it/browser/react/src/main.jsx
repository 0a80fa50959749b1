// A single-page app that knows nothing of Ringfort, for tests/it/browser/app_pages.rs.
import { lazy, Suspense } from "react";
import { createRoot } from "react-dom/client";
import { BrowserRouter, Link, Route, Routes, useParams } from "react-router";

const Report = lazy(() => import("./report.jsx"));

function Order() {
  return (
    <h1>
      Order {useParams().id} in version {import.meta.env.VITE_VERSION}
    </h1>
  );
}

createRoot(document.getElementById("root")).render(
  <BrowserRouter>
    <Link to="/reports/daily">Report</Link>
    <Suspense>
      <Routes>
        <Route path="/orders/:id" element={<Order />} />
        <Route path="/reports/daily" element={<Report />} />
      </Routes>
    </Suspense>
  </BrowserRouter>,
);
